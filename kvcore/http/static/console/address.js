/**
 * Addresses of the Keys view: `#keys?prefix=…&key=…` shows a key, and `#keys?prefix=…&new=…` creates one. With
 * `search=…`, the keys whose names contain that text replace the tree, and with `match=…`, the keys that match
 * that pattern.
 */

/** @typedef {{search: string} | {match: string} | null} Query what to search for; null shows the tree */

/**
 * @param {string} prefix of the keys in the tree
 * @param {{key?: string, new?: string}} selection what the editor shows
 * @param {Query} search
 */
export function buildKeysUrl(prefix = "", selection = {}, search = null) {
  const parameters = Object.entries({ ...(prefix ? { prefix } : {}), ...search, ...selection });
  const query = parameters.map(([name, value]) => `${name}=${encodeURIComponent(value).replace(/%2F|%3A/g, decodeURIComponent)}`);
  return query.length === 0 ? "#keys" : `#keys?${query.join("&")}`;
}

/**
 * @param {URLSearchParams} parameters
 * @returns {Query}
 */
export function parseQuery(parameters) {
  const name = ["match", "search"].find((each) => parameters.get(each));
  return name ? { [name]: parameters.get(name) } : null;
}

/**
 * @param {Query | undefined} first
 * @param {Query | undefined} second
 */
export function isSameQuery(first, second) {
  return first?.search === second?.search && first?.match === second?.match;
}

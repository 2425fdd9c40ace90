/**
 * Addresses of the Keys view: `#keys?prefix=…&key=…` shows a key, and `#keys?prefix=…&new=…` creates one. With
 * `search=…`, the keys whose names contain that text replace the tree, and with `match=…`, the keys that match
 * that pattern. With `within=…`, the user has typed the prefix as a search, and the next search covers that folder.
 */

/** @typedef {{search: string} | {match: string} | {within: string} | null} Query what to search for; null is for nothing */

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
  if (name) return { [name]: parameters.get(name) };
  return parameters.has("within") ? { within: parameters.get("within") } : null;
}

/**
 * Return true if the matches of a query replace the tree.
 *
 * @param {Query} query
 */
export function isTextQuery(query) {
  return query !== null && !("within" in query);
}

/**
 * @param {Query | undefined} first
 * @param {Query | undefined} second
 */
export function isSameQuery(first, second) {
  return first?.search === second?.search && first?.match === second?.match && first?.within === second?.within;
}

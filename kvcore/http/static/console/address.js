/**
 * Addresses of the Keys view: `#keys?prefix=…&key=…` shows a key, and `#keys?prefix=…&new=…` creates one. With
 * `search=…`, the keys whose names contain that text replace the tree.
 */

/**
 * @param {string} prefix of the keys in the tree
 * @param {{key?: string, new?: string}} selection what the editor shows
 * @param {string} search
 */
export function buildKeysUrl(prefix = "", selection = {}, search = "") {
  const parameters = Object.entries({ ...(prefix ? { prefix } : {}), ...(search ? { search } : {}), ...selection });
  const query = parameters.map(([name, value]) => `${name}=${encodeURIComponent(value).replace(/%2F|%3A/g, decodeURIComponent)}`);
  return query.length === 0 ? "#keys" : `#keys?${query.join("&")}`;
}

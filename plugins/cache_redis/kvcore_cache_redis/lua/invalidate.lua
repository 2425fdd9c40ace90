-- A faster refresh.lua, for refreshes that have no entry and whose version is not ZERO. It drops leases and older
-- entries. The invalidator runs it for every written key.
--
-- KEYS: the slots. ARGV: for each slot the version in the store.
-- Returns for each slot 1 if it had an older entry, else 0.

local stale = {}
for i, slot in ipairs(KEYS) do
  local head, cached_version = read_head(slot)
  local is_stale = cached_version and cached_version < ARGV[i]
  if is_stale or (not cached_version and head ~= '') then -- an older entry, or a lease
    redis.call('DEL', slot)
  end
  stale[i] = is_stale and 1 or 0
end
return stale

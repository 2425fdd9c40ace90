-- Like refresh.lua without entries and without the version ZERO. It needs fewer arguments, and the invalidator runs it
-- for every written key.
--
-- KEYS: the slots. ARGV: for each slot the version in the store.

local stale = {}
for i, slot in ipairs(KEYS) do
  local head, cached_version = read_head(slot)
  local is_stale = cached_version and cached_version < ARGV[i]
  if is_stale or not cached_version and head ~= '' then
    redis.call('DEL', slot)
  end
  stale[i] = is_stale and 1 or 0
end
return stale

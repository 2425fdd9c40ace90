-- kvcore.backends.slots.install, for many slots.
--
-- KEYS: the slots, then the slot of the cache floor.
-- ARGV: for each slot an entry, a lease id, and a TTL in milliseconds. The last argument has one byte for each slot,
-- which is 1 if the entry is an accepted write, and so must not be below the floor.
-- Returns for each slot 1 if it now has this version or a newer version, else 0.

local visible = {}
local floor = redis.call('GET', KEYS[#KEYS])
for i = 1, #KEYS - 1 do
  local slot, entry, lease_id, ttl_ms = KEYS[i], ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head, cached_version = read_head(slot)
  if cached_version and cached_version >= parse_version(entry) then
    visible[i] = 1
  elseif floor and string.byte(ARGV[#ARGV], i) == 1 and 'L' .. parse_version(entry) < floor then
    visible[i] = 0
  elseif cached_version or has_lease(slot, head, lease_id) then
    visible[i] = put(slot, entry, ttl_ms) and 1 or 0
  else
    visible[i] = 0
  end
end
return visible

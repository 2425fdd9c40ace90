-- Continues a SCAN, and removes entries that expire soon. Leases and the floor stay.
--
-- ARGV: the cursor, the pattern, the max TTL in milliseconds of an entry to remove, and the max number to remove.
-- Returns the cursor, the number of removed entries, and the TTLs of the others.

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', '500')
local max_ttl_ms, max_removed, removed, ttls = tonumber(ARGV[3]), tonumber(ARGV[4]), 0, {}
for _, slot in ipairs(page[2]) do
  local ttl_ms = redis.call('PTTL', slot)
  local _, cached_version = read_head(slot)
  if cached_version and removed < max_removed and ttl_ms <= max_ttl_ms then
    removed = removed + redis.call('DEL', slot)
  elseif cached_version then
    ttls[#ttls + 1] = ttl_ms
  end
end
return {page[1], removed, ttls}

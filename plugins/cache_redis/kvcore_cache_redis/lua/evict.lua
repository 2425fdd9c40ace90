-- Takes one step of a SCAN, and removes the entries that expire soon. Leases and the cache floor are never removed.
--
-- ARGV: the cursor, the pattern, the longest remaining TTL in milliseconds that is removed, and the maximum number of
-- entries to remove.
-- Returns the next cursor, the number of removed entries, and the TTLs of the remaining entries.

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

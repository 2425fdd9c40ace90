-- Continues a SCAN, and removes entries that expire soon. Leases and the fence stay.
--
-- ARGV: the cursor, the pattern, the max lifetime in milliseconds of an entry to remove, and the max number to remove.
-- Returns the cursor, the number of removed entries, and the lifetimes of the others.

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', '500')
local max_lifetime_ms, max_removed, removed, lifetimes = tonumber(ARGV[3]), tonumber(ARGV[4]), 0, {}
for _, slot in ipairs(page[2]) do
  local lifetime_ms = redis.call('PTTL', slot)
  local _, held = head_of(slot)
  if held and removed < max_removed and lifetime_ms <= max_lifetime_ms then
    removed = removed + redis.call('DEL', slot)
  elseif held then
    lifetimes[#lifetimes + 1] = lifetime_ms
  end
end
return {page[1], removed, lifetimes}

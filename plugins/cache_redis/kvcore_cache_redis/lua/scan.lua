-- Continues a SCAN. Returns the next cursor, and the name and version of each slot that has an entry.
--
-- ARGV: the cursor, the pattern, and a limit for the reply in bytes.

local cursor = ARGV[1]
local remaining_bytes = tonumber(ARGV[3])
local results = {}

-- Scan about 5,000 keys. Do it in small steps and check the size after each, because a key may have 64 KiB.
for _ = 1, 20 do
  local page = redis.call('SCAN', cursor, 'MATCH', ARGV[2], 'COUNT', '256')
  cursor = page[1]
  for _, slot in ipairs(page[2]) do
    local _, cached_version = read_head(slot)
    if cached_version and string.find(cached_version, '^%x+$') then
      results[#results + 1] = {slot, cached_version}
    end
    remaining_bytes = remaining_bytes - #slot
  end

  if cursor == '0' or remaining_bytes < 0 then
    break
  end
end
return {cursor, results}

-- Like MGET, but stops once the reply exceeds a size limit.
--
-- KEYS: the slots. ARGV: the limit in bytes.

local remaining_bytes = tonumber(ARGV[1])
local results = {}
for i, slot in ipairs(KEYS) do
  results[i] = redis.call('GET', slot)
  remaining_bytes = remaining_bytes - (results[i] and #results[i] or 0)
  if remaining_bytes < 0 then
    break
  end
end
return results

-- Like MGET, but stops once the reply exceeds a size limit.
--
-- KEYS: the slots. ARGV: the limit in bytes.

local left = tonumber(ARGV[1])
local found = {}
for i, slot in ipairs(KEYS) do
  found[i] = redis.call('GET', slot)
  left = left - (found[i] and #found[i] or 0)
  if left < 0 then
    break
  end
end
return found

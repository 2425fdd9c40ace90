-- Raises the fence for a minute. It is stored like a lease, so that scans skip it.
--
-- KEYS: the slot of the fence. ARGV: the version.

local fence, previous = 'L' .. ARGV[1], redis.call('GET', KEYS[1])
if not previous or previous < fence then
  redis.call('DEL', KEYS[1]) -- after its first write, a script may exceed maxmemory
  redis.call('SET', KEYS[1], fence, 'PX', '60000')
end

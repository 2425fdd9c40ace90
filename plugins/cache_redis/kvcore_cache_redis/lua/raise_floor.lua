-- Raises the floor for a minute. It is stored like a lease, so that scans skip it.
--
-- KEYS: the slot of the floor. ARGV: the version.

local floor, previous = 'L' .. ARGV[1], redis.call('GET', KEYS[1])
if not previous or previous < floor then
  redis.call('DEL', KEYS[1]) -- after its first write, a script may exceed maxmemory
  redis.call('SET', KEYS[1], floor, 'PX', '60000')
end

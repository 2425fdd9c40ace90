-- Raises the cache floor for a minute. The floor is stored in the format of a lease, so that scans skip it.
--
-- KEYS: the slot of the floor. ARGV: the version.

local floor = 'L' .. ARGV[1]
local previous = redis.call('GET', KEYS[1])
if not previous or previous < floor then
  redis.call('DEL', KEYS[1]) -- lets the SET work on a full server: see put.lua
  redis.call('SET', KEYS[1], floor, 'PX', '60000')
end

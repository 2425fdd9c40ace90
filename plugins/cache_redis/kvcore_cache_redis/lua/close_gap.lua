-- Closes a gap if it is still the open one.
--
-- KEYS: the index of pinned entries. ARGV: the id of the gap.

if redis.call('ZREM', KEYS[1], '\0' .. ARGV[1]) == 1 then
  redis.call('ZADD', KEYS[1], '0', '\0')
end

-- Adds to the counters in the record of the generation, and returns them.
--
-- KEYS: the first two of generation.lua. ARGV: the numbers of new hits, misses and evictions.

redis.call('DEL', KEYS[2]) -- deletes nothing, but lets the next writes work on a full server: see put.lua
local totals = {}
for i, name in ipairs({'hits', 'misses', 'evictions'}) do
  totals[i] = (redis.call('HGET', KEYS[1], name) or 0) + ARGV[i]
  redis.call('HSET', KEYS[1], name, totals[i])
end
return totals

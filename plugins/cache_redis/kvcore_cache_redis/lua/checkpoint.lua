-- Replaces the checkpoint if it is still the previous one. Returns 1 if it was, else 0.
--
-- KEYS: the first two of generation.lua. ARGV: the field of the checkpoint, the previous checkpoint, and the new one.

if (redis.call('HGET', KEYS[1], ARGV[1]) or '') ~= ARGV[2] then
  return 0
end
redis.call('DEL', KEYS[2]) -- deletes nothing, but lets the next write work on a full server: see put.lua
redis.call('HSET', KEYS[1], ARGV[1], ARGV[3])
return 1

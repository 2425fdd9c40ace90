-- Tries every command that the cache needs, and leaves nothing behind. Returns the version of the server, if it tells.
--
-- KEYS: as for generation.lua, then a slot that does not exist. Redis Cluster refuses keys from different hash slots.

local key = KEYS[2]
for _, command in ipairs({
  {'DEL', key}, -- after its first write, a script may exceed maxmemory
  {'SET', key, '', 'XX'},
  {'GET', key},
  {'GETRANGE', key, '0', '0'},
  {'PTTL', key},
  {'SCAN', '0', 'MATCH', key, 'COUNT', '1'},
  {'HGET', key, ''},
  {'HSET', key, '', ''},
  {'DEL', key},
}) do
  local reply = redis.pcall(unpack(command))
  if type(reply) == 'table' and reply.err then
    return {err = reply.err .. ': ' .. command[1]}
  end
end
local info = redis.pcall('INFO', 'server')
if info.err and not redis.REDIS_VERSION then
  return {err = 'NOPERM before Redis 7.0, the cache also needs INFO'}
end
return not info.err and string.match(info, 'redis_version:(%S+)') or redis.REDIS_VERSION or ''

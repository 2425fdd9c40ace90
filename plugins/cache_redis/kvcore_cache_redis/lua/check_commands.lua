-- Tries every command that the cache needs, and leaves nothing behind. Returns the server's version, or "" if unknown.
--
-- KEYS: the first two of generation.lua, then an unused key that is named like a slot. Redis Cluster refuses a script whose keys
-- belong to different shards, so these keys also reveal cluster mode.

local key = KEYS[2]
for _, command in ipairs({
  {'DEL', key}, -- this comes first so that the writes below work on a full server: see put.lua
  {'SET', key, '', 'XX'},
  {'GET', key},
  {'GETRANGE', key, '0', '0'},
  {'PTTL', key},
  {'SCAN', '0', 'MATCH', key, 'COUNT', '1'},
  {'HGET', key, ''},
  {'ZRANGEBYLEX', key, '-', '+'},
  {'ZREVRANGEBYLEX', key, '+', '-'},
  {'ZREM', key, ''},
  {'ZADD', key, 'XX', '0', ''},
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

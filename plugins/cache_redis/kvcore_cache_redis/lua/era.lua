-- Returns the name of the current era, and in how many milliseconds it may be used. master.py explains eras.
--
-- KEYS: the record of the era, and a key that does not exist. ARGV: for how many milliseconds a node uses a master without
-- checking it.

local info, usable_ms = redis.call('INFO', 'replication'), tonumber(ARGV[1])
if not string.find(info, 'role:master', 1, true) then
  return redis.error_reply('READONLY the server is a replica')
end
-- A server gets a new replication id when it starts and when it is promoted. After a promotion it also has a second one.
local id = string.match(info, 'master_replid:(%x+)')
if not id then
  return redis.error_reply('ERR INFO does not contain master_replid')
end
local was_promoted = not string.find(info, 'master_replid2:' .. string.rep('0', 40), 1, true)
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)

-- This fails if the server refuses writes. And after its first write, a script may exceed maxmemory.
redis.call('DEL', KEYS[2])

-- The name does not depend on the record, so all nodes stay in one era if FLUSHALL or an eviction removes it.
local era, known = string.sub(id, 1, 16), redis.call('HGET', KEYS[1], 'id')
if known ~= era then
  if known then
    redis.call('DEL', KEYS[1]) -- with the checkpoint of the previous era
  end
  -- Other nodes may still use the previous era, if there was one. Without a TTL, the volatile policies never evict the record.
  redis.call('HSET', KEYS[1], 'id', era, 'since_ms', (known or was_promoted) and now_ms or 0)
end
local age_ms = now_ms - redis.call('HGET', KEYS[1], 'since_ms')
return {era, math.min(usable_ms, math.max(0, usable_ms - age_ms))}

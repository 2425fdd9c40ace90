-- Returns the name of the current era, and in how many milliseconds it may be used. master.py explains eras.
--
-- KEYS: the record of the era. ARGV: the era that the caller knows, or ""; and for how many milliseconds a node uses a
-- master without checking it.

local info, usable_ms = redis.call('INFO', 'replication'), tonumber(ARGV[2])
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

-- Each check renews the lifetime of the record, so the remaining TTL gives the time since the last check. Unlike HSET,
-- PEXPIRE works when the memory is full.
local LIFETIME_MS = 30 * 24 * 3600 * 1000
local left_ms = redis.call('PTTL', KEYS[1])
local is_abandoned = left_ms >= 0 and LIFETIME_MS - left_ms > usable_ms
redis.call('PEXPIRE', KEYS[1], LIFETIME_MS)

local known_id = redis.call('HGET', KEYS[1], 'id')
if known_id ~= id or is_abandoned then
  local name = string.sub(id, 1, 10) .. '-' .. now_ms
  if not known_id and string.sub(ARGV[1], 1, 10) == string.sub(id, 1, 10) then
    name = ARGV[1] -- FLUSHALL removed the record: all nodes stay in their era
  end
  -- Other nodes may still use the previous era, if there was one.
  local since_ms = known_id ~= id and (known_id or was_promoted) and now_ms or 0
  redis.call('HSET', KEYS[1], 'id', id, 'name', name, 'since_ms', since_ms)
  redis.call('PEXPIRE', KEYS[1], LIFETIME_MS)
end
local age_ms = now_ms - redis.call('HGET', KEYS[1], 'since_ms')
return {redis.call('HGET', KEYS[1], 'name'), math.min(usable_ms, math.max(0, usable_ms - age_ms))}

-- Returns the name of the current generation, 1 if it is new, 1 if the caller must check its marker, and the newest identity of the
-- store. master.py explains generations.
--
-- KEYS: the record of the generation, and a key that does not exist. ARGV: a generation for which the caller has waited long enough, and
-- the identity of its store; then optionally a generation without a marker, and the name of the one that replaces it.

local info = redis.pcall('INFO', 'replication')
info = info.err and '' or info
if string.find(info, 'role:slave', 1, true) then
  return redis.error_reply('READONLY the server is a replica')
end
-- A server gets a new replication id when it starts and when it is promoted. After a promotion it also has a second one.
local id = string.match(info, 'master_replid:(%x+)')
local may_be_promoted = not string.find(info, 'master_replid2:' .. string.rep('0', 40), 1, true)

-- This fails if the server refuses writes. And after its first write, a script may exceed maxmemory.
redis.call('DEL', KEYS[2])

local store, recorded_store = ARGV[2], redis.call('HGET', KEYS[1], 'store') or ARGV[2]
if store < recorded_store then
  return {'', 0, 0, recorded_store}
end

-- With an id, the name does not depend on the record, so all nodes stay in one generation if FLUSHALL or an eviction removes it.
local recorded_generation = redis.call('HGET', KEYS[1], 'id') or ''
local generation = id and string.sub(id, 1, 16) or recorded_generation == ARGV[3] and ARGV[4] or recorded_generation
if recorded_generation ~= generation or recorded_store ~= store then
  if recorded_generation ~= '' then
    redis.call('DEL', KEYS[1]) -- with the checkpoint of the previous generation
  end
  -- Other nodes may still use the previous generation, if there was one. Without a TTL, the volatile policies never evict the record.
  redis.call('HSET', KEYS[1], 'id', generation, 'store', store, 'new', (recorded_generation ~= '' or may_be_promoted) and '1' or '0')
end
local is_new = redis.call('HGET', KEYS[1], 'new') == '1'
if is_new and generation == ARGV[1] then
  redis.call('HSET', KEYS[1], 'new', '0')
end
return {generation, is_new and 1 or 0, id and 0 or 1, store}

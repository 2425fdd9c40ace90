-- Finds the current generation of the cache, or begins a new generation. master.py explains generations.
--
-- KEYS: the record of the generation, and a key that does not exist.
-- ARGV: 1. a generation whose waiting time has passed for the caller, or ""; 2. the identity of the caller's store;
-- optionally 3. a generation whose marker is gone, and 4. the name of the generation that replaces it.
-- Returns the name of the generation; 1 if it is so new that nodes must still wait before using it; 1 if the caller
-- must check its marker; and the newest identity of the store.

local info = redis.pcall('INFO', 'replication')
info = info.err and '' or info
if string.find(info, 'role:slave', 1, true) then
  return redis.error_reply('READONLY the server is a replica')
end

-- A server gets a new replication id when it starts and when it is promoted. A promoted server keeps its previous id as
-- `master_replid2`, which is otherwise all zeros. A master also gets a new id when its first replica attaches, as
-- `redis-cli --rdb` does, and when it frees the backlog of its last replica. It has lost nothing then.
local id = string.match(info, 'master_replid:(%x+)')
local may_be_promoted = not string.find(info, 'master_replid2:' .. string.rep('0', 40), 1, true)

-- This deletes nothing, but fails if the server refuses writes. It also lets the writes below work on a full server:
-- see put.lua.
redis.call('DEL', KEYS[2])

local store = ARGV[2]
local recorded_store = redis.call('HGET', KEYS[1], 'store') or store
-- If another process has seen a newer identity of the store, only report that identity.
if store < recorded_store then
  return {'', 0, 0, recorded_store}
end

-- If INFO is allowed, a new name comes from the replication id and is not random. So all nodes stay in the same
-- generation even if FLUSHALL or an eviction removes the record, unless that id has changed since.
local recorded_generation = redis.call('HGET', KEYS[1], 'id') or ''
local generation = recorded_generation
local run_id = ''
if id then
  local server = redis.pcall('INFO', 'server')
  run_id = not server.err and string.match(server, 'run_id:(%x+)') or ''
  local has_lost_nothing = not may_be_promoted and run_id ~= '' and run_id == redis.call('HGET', KEYS[1], 'run')
  if not has_lost_nothing then
    generation = string.sub(id, 1, 16)
  end
elseif recorded_generation == ARGV[3] then -- its marker is gone
  generation = ARGV[4]
end

if recorded_generation ~= generation or recorded_store ~= store then
  if recorded_generation ~= '' then
    redis.call('DEL', KEYS[1]) -- this also drops the checkpoint of the previous generation
  end
  -- The generation counts as new if there may have been a previous generation, which other nodes may still be using.
  -- The record has no TTL, so the `volatile-*` policies never evict it.
  -- If the record is gone, only the caller may know of the previous generation.
  local is_renamed = id and ARGV[1] ~= '' and ARGV[1] ~= generation
  local may_have_previous = recorded_generation ~= '' or may_be_promoted or is_renamed
  redis.call('HSET', KEYS[1], 'id', generation, 'store', store, 'new', may_have_previous and '1' or '0')
end

if redis.call('HGET', KEYS[1], 'run') ~= run_id then
  redis.call('HSET', KEYS[1], 'run', run_id)
end

local is_new = redis.call('HGET', KEYS[1], 'new') == '1'
if is_new and generation == ARGV[1] then
  redis.call('HSET', KEYS[1], 'new', '0')
end
return {generation, is_new and 1 or 0, id and 0 or 1, store}

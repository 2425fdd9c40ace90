-- Finds the current generation of the cache, or begins a new generation. master.py explains generations.
--
-- KEYS: the record of the generation, a key that does not exist, and the notes and the canary of replicas.lua.
-- ARGV: the namespace; the address of this server; "1" if the caller may use WAIT; the number of followers that the
-- caller has found; a generation whose waiting time has passed for the caller, or ""; and the identity of the caller's
-- store. Optionally, a generation whose marker is gone follows, and the name of the generation that replaces it.
-- Returns the fields of `_CheckReply` in master.py.

local namespace, address, may_wait, followers, awaited_generation, store, unmarked_generation, successor = unpack(ARGV)

-- The slots of a generation depend on the store's identity too. All releases must agree on this name, so a store
-- without an identity is written as in Python.
local function name_slots(generation, identity)
  return string.sub(redis.sha1hex(generation .. ' ' .. (identity == '' and 'None' or identity)), 1, 16)
end

local function name_index(generation, identity)
  return namespace .. ':' .. name_slots(generation, identity) .. '!pinned'
end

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

local recorded_store = redis.call('HGET', KEYS[1], 'store') or store
-- If another process has seen a newer identity of the store, only report that identity.
if store < recorded_store then
  return {'', '', 0, 0, recorded_store, false, {}, 0, ''}
end

-- If INFO is allowed, a new name comes from the replication id and is not random. So all nodes stay in the same
-- generation even if FLUSHALL or an eviction removes the record, unless that id has changed since.
local recorded_generation = redis.call('HGET', KEYS[1], 'id') or ''
local recorded_run_id = redis.call('HGET', KEYS[1], 'run')
local generation = recorded_generation
local run_id = ''
if id then
  local server = redis.pcall('INFO', 'server')
  info = info .. (server.err and '' or server)
  run_id = read_field(info, 'run_id') or ''
  local has_lost_nothing = not may_be_promoted and run_id ~= '' and run_id == recorded_run_id
  if not has_lost_nothing then
    generation = string.sub(id, 1, 16)
  end
elseif recorded_generation == unmarked_generation then
  generation = successor
end

local index = name_index(generation, store)

-- Gives a new generation the pins of the recorded one. If some may be missing, this returns why, and leaves the index
-- unmarked.
local function hand_over()
  local previous = name_index(recorded_generation, recorded_store)
  local previous_state, _, still_demanded = read_gap(previous)
  local is_same_server = run_id == recorded_run_id

  if not inherit(index, previous) then
    return 'the cache had a gap before'
  elseif run_id == '' then
    return 'it forbids INFO'
  elseif is_same_server and generation == recorded_generation then -- only the database has failed over
    return replace_gap(index, nil, name_inherited_gap(index, still_demanded))
  elseif is_same_server or previous_state == 'unproven' then
    return 'the master has changed twice in a row'
  end

  local demanded, doubt = demand_followers(info, address)
  return doubt or replace_gap(index, nil, name_inherited_gap(index, demanded))
end

local doubt = nil
if recorded_generation ~= generation or recorded_store ~= store then
  if recorded_generation ~= '' then
    redis.call('DEL', KEYS[1]) -- this also drops the checkpoint of the previous generation
  end
  -- An identity ends with its timeline. If more than that has changed, an operator has accepted a restored database,
  -- and may have removed the queued writes on purpose.
  local has_same_store = string.sub(store, 1, 24) == string.sub(recorded_store, 1, 24)
  if recorded_generation ~= '' and has_same_store and read_gap(index) == 'unmarked' then
    doubt = hand_over()
  end

  -- The generation counts as new if there may have been a previous generation, which other nodes may still be using.
  -- The record has no TTL, so the `volatile-*` policies never evict it.
  -- If the record is gone, only the caller may know of the previous generation.
  local is_renamed = id and awaited_generation ~= '' and awaited_generation ~= generation
  local may_have_previous = recorded_generation ~= '' or may_be_promoted or is_renamed
  redis.call('HSET', KEYS[1], 'id', generation, 'store', store, 'new', may_have_previous and '1' or '0')
end

if redis.call('HGET', KEYS[1], 'run') ~= run_id then
  redis.call('HSET', KEYS[1], 'run', run_id)
end

local is_new = redis.call('HGET', KEYS[1], 'new') == '1'
if is_new and generation == awaited_generation then
  redis.call('HSET', KEYS[1], 'new', '0')
end

local state, gap, demanded = read_gap(index)
local lacks_followers = state == 'unproven' and demanded > math.max(followers, count_certain_followers(info))
if state == 'unproven' and not lacks_followers then
  replace_gap(index, gap, name_inherited_gap(index))
elseif state == 'closed' then
  forget_ancestors(index)
end

-- While the generation is new, other nodes may still add pins to the previous one.
local ancestors_with_pins = {}
for _, ancestor in ipairs(list_ancestors(index)) do
  if is_new or list_slots(ancestor, '1')[1] then
    table.insert(ancestors_with_pins, ancestor)
  end
end

local in_sync = describe_replicas(info, may_wait == '1')
local name = name_slots(generation, store)
return {generation, name, is_new and 1 or 0, id and 0 or 1, store, in_sync, ancestors_with_pins,
  lacks_followers and 1 or 0, doubt or ''}

-- Functions with which a master describes its replicas, and a promoted replica judges its own data by that description.
-- inheritance.py has the argument. generation.lua calls them with the sections of INFO, and after its first write.

local NOTES = KEYS[3] -- a hash that outlasts generations
-- Missing if a process does not wait for replicas. Then it has the time of its return, and a while later "all wait".
local CANARY = KEYS[4]
local CANARY_AGE_S = 4 -- longer than a process goes on without a check
local FORGET_REPLICAS_S = 600

local function read_field(info, name)
  return string.match(info, '\n' .. name .. ':([^\r]*)')
end

local function read_time_s(info)
  return math.floor((read_field(info, 'server_time_usec') or 0) / 1e6)
end

-- Returns the addresses of the replicas that are online, of those that have just acknowledged, as each does once a
-- second, and of those that have done so in the last few seconds. A backup with `redis-cli --rdb` looks like a replica
-- with the port 0.
local function list_replicas(info)
  local online, in_sync, recent = {}, {}, {}
  -- The lag is -1 at the very beginning of a second, because INFO reads a coarser clock than the acknowledgement did.
  for ip, port, lag_s in string.gmatch(info, 'ip=([^,]+),port=([1-9]%d*),state=online,offset=%d+,lag=(%-?%d+)') do
    online[#online + 1] = ip .. ':' .. port
    if tonumber(lag_s) < 2 then
      in_sync[#in_sync + 1] = ip .. ':' .. port
    end
    if tonumber(lag_s) < 4 then
      recent[#recent + 1] = ip .. ':' .. port
    end
  end
  return online, in_sync, recent
end

local function note(name, value)
  if redis.call('HGET', NOTES, name) ~= tostring(value) then
    redis.call('HSET', NOTES, name, value)
  end
end

-- Notes the present time, but only every ten seconds, because each change is replicated. Returns the noted time.
local function note_time(name, now_s, is_due)
  local noted_s = tonumber(redis.call('HGET', NOTES, name) or 0)
  if is_due and math.abs(now_s - noted_s) > 10 then
    redis.call('HSET', NOTES, name, now_s)
    return now_s
  end
  return noted_s
end

-- Updates the notes and the canary. Returns how many replicas are in sync, or false if the caller is not to wait.
local function describe_replicas(info, may_wait)
  local online, in_sync, recent = list_replicas(info)
  local now_s = read_time_s(info)
  local has_replicas = now_s > 0 and now_s - note_time('seen', now_s, #online > 0) < FORGET_REPLICAS_S

  if has_replicas then
    note('master', read_field(info, 'master_replid'))
    note('only in sync', #in_sync == 1 and in_sync[1] or '')

    -- A replica that has left still counts for a while, because it reads these notes when it catches up again.
    local has_all = #online >= tonumber(redis.call('HGET', NOTES, 'count') or 0)
    local all_seen_s = note_time('all seen', now_s, has_all)
    if has_all or now_s - all_seen_s > FORGET_REPLICAS_S then
      note('count', #online)
    end
  end

  if not (has_replicas and may_wait) then
    redis.call('DEL', CANARY)
    return false
  end

  local since_s = redis.call('GET', CANARY)
  if not since_s then
    redis.call('SET', CANARY, now_s)
  elseif since_s ~= 'all wait' and math.abs(now_s - since_s) >= CANARY_AGE_S then
    redis.call('SET', CANARY, 'all wait')
  end
  -- After a stall of the master's machine, all replicas look late. With 0, no write would even ask them.
  return #in_sync > 0 and #in_sync or #recent
end

-- Call this on a new master, before `describe_replicas`. If it may have all acknowledged pins, this returns how many
-- replicas must follow it to prove that. Otherwise it returns nil and the reason.
local function demand_followers(info, address)
  -- A server that has loaded a snapshot shows the snapshot's id as `master_replid2` too. But the backlog is only in
  -- memory, so it reaches back before that change of ids only on a server that was running then.
  local is_promoted = read_field(info, 'master_replid2') == redis.call('HGET', NOTES, 'master')
    and read_field(info, 'repl_backlog_active') == '1'
    and tonumber(read_field(info, 'repl_backlog_first_byte_offset')) < tonumber(read_field(info, 'second_repl_offset'))
  -- Some time after a master has lost its last replica, nodes stop waiting, and that replica cannot learn of it.
  local is_recent = read_time_s(info) - (redis.call('HGET', NOTES, 'seen') or 0) < FORGET_REPLICAS_S / 2
  if not is_promoted then
    return nil, 'it was restarted, or did not follow the previous master'
  elseif not is_recent then
    return nil, 'it has not heard from the previous master for minutes'
  elseif redis.call('GET', CANARY) ~= 'all wait' then
    return nil, 'a node or worker has not waited for replicas, because it may not use WAIT'
  end

  local is_only_in_sync = redis.call('HGET', NOTES, 'only in sync') == address
  return is_only_in_sync and 0 or math.max(0, redis.call('HGET', NOTES, 'count') - 1)
end

-- If this server has never served a full sync, all its replicas are followers. Otherwise only they can tell.
local function count_certain_followers(info)
  local stats = redis.pcall('INFO', 'stats')
  return not stats.err and read_field(stats, 'sync_full') == '0' and #list_replicas(info) or 0
end

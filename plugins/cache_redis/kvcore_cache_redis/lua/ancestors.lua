-- Functions that keep the ancestors of a generation in its index. inheritance.py explains ancestors.

local function list_ancestors(index)
  local ancestors = redis.call('ZRANGEBYLEX', index, '[\1', '(\2')
  for i, member in ipairs(ancestors) do
    ancestors[i] = string.sub(member, 2)
  end
  return ancestors
end

local function list_slots(index, limit)
  return redis.call('ZRANGEBYLEX', index, '[\2', '+', 'LIMIT', '0', limit)
end

-- Returns whether the generation has been handed all pins, and has noticed no loss since.
local function is_whole(index)
  local state = read_gap(index)
  return state ~= 'lost' and state ~= 'unmarked'
end

-- Makes a generation, and those of its ancestors that still have pins, the ancestors of a new one. Returns whether all
-- of them are whole.
local function inherit(index, previous)
  redis.call('ZADD', index, '0', '\1' .. previous)
  local are_whole = is_whole(previous)

  for _, ancestor in ipairs(read_gap(previous) == 'closed' and {} or list_ancestors(previous)) do
    are_whole = are_whole and is_whole(ancestor)
    if list_slots(ancestor, '1')[1] then
      redis.call('ZADD', index, '0', '\1' .. ancestor)
    end
  end
  return are_whole
end

-- Once the gap is closed, the store has all inherited pins. This deletes a page of those that no refresh has ended.
local function forget_ancestors(index)
  for _, ancestor in ipairs(list_ancestors(index)) do
    local slots = list_slots(ancestor, '1000')
    if slots[1] then
      redis.call('DEL', unpack(slots))
      redis.call('ZREM', ancestor, unpack(slots))
      return
    end
    redis.call('DEL', ancestor)
    redis.call('ZREM', index, '\1' .. ancestor)
  end
end

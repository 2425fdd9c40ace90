-- Reads and writes the mark of an index. No other code knows how a mark spells the state of a gap. `GapState` in
-- inheritance.py has the table of states. A rolling upgrade shares the marks, so their spelling must not change.

-- Returns the state of a generation's gap, and its id. An unproven gap also has the number of followers that it needs.
local function read_gap(index)
  local mark = redis.call('ZRANGEBYLEX', index, '-', '(\1')[1]
  if not mark then
    return 'unmarked'
  elseif mark == '\0' then
    return 'closed', ''
  end

  local id = string.sub(mark, 2)
  local demanded = string.match(id, '^inherited if (%d+)')
  if demanded then
    return 'unproven', id, tonumber(demanded)
  end
  return string.find(id, '^inherited all') and 'complete' or 'lost', id
end

-- Gives the gap another id. The empty id closes it. For an unmarked index, `old_id` is nil.
local function replace_gap(index, old_id, new_id)
  redis.call('ZREM', index, '\0' .. (old_id or ''))
  redis.call('ZADD', index, '0', '\0' .. new_id)
end

-- Returns the id of an unproven gap that needs this many followers. Without a number, it is that of a complete gap.
local function name_inherited_gap(index, demanded)
  return (demanded and 'inherited if ' .. demanded or 'inherited all') .. ' ' .. index
end

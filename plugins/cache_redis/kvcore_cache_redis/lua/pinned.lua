-- Returns the first pinned entries of some ranges, and opens a gap if the cache may have lost one. See cache.py.
--
-- KEYS: the index of pinned entries.
-- ARGV: the id for a new gap; the most entries and bytes to return; then for each range its command, ZRANGEBYLEX or
-- ZREVRANGEBYLEX, and the two bounds.
-- Returns the state of the gap and its id; the number of ranges that were read; 1 if the last of them may have more;
-- and for each entry the number of its range, the name of its slot, and the entry.

local index = KEYS[1]
local remaining, remaining_bytes = tonumber(ARGV[2]), tonumber(ARGV[3])
local range_count, has_more = 0, false
local found, lost = {}, {}

for first = 4, #ARGV, 3 do
  range_count = range_count + 1
  local slots = redis.call(ARGV[first], index, ARGV[first + 1], ARGV[first + 2], 'LIMIT', '0', tostring(remaining))
  for _, slot in ipairs(slots) do
    remaining = remaining - 1
    if redis.call('PTTL', slot) == -1 then
      local entry = redis.call('GET', slot)
      remaining_bytes = remaining_bytes - #slot - #entry
      found[#found + 1] = {range_count, slot, entry}
    else
      lost[#lost + 1] = slot
    end

    if remaining == 0 or remaining_bytes < 0 then
      has_more = true
      break
    end
  end

  if has_more then
    break
  end
end

local state, gap = read_gap(index)
if state == 'unmarked' or lost[1] then
  redis.call('DEL', index .. '.check') -- deletes nothing, but lets the next writes work on a full server: see put.lua
  replace_gap(index, gap, ARGV[1])
  state, gap = 'lost', ARGV[1]
end
if lost[1] then
  redis.call('ZREM', index, unpack(lost))
end
return {state, gap, range_count, has_more and 1 or 0, found}

-- Returns the first pinned entries of some ranges, and opens a gap if the cache may have lost one. See cache.py.
--
-- KEYS: the index of pinned entries.
-- ARGV: the id for a new gap; the most entries and bytes to return; then for each range its command, ZRANGEBYLEX or
-- ZREVRANGEBYLEX, and the two bounds.
-- Returns the id of the open gap or ""; the number of ranges that were read; 1 if the last of them may have more; and
-- then for each entry the number of its range, the name of its slot, and the entry.

local index = KEYS[1]
local remaining, remaining_bytes = tonumber(ARGV[2]), tonumber(ARGV[3])
local reply = {'', 0, 0}
local lost = {}

for first = 4, #ARGV, 3 do
  reply[2] = reply[2] + 1
  local slots = redis.call(ARGV[first], index, ARGV[first + 1], ARGV[first + 2], 'LIMIT', '0', tostring(remaining))
  for _, slot in ipairs(slots) do
    remaining = remaining - 1
    if redis.call('PTTL', slot) == -1 then
      local entry = redis.call('GET', slot)
      remaining_bytes = remaining_bytes - #slot - #entry
      reply[#reply + 1] = {reply[2], slot, entry}
    else
      lost[#lost + 1] = slot
    end

    if remaining == 0 or remaining_bytes < 0 then
      reply[3] = 1
      break
    end
  end

  if reply[3] == 1 then
    break
  end
end

local mark = redis.call('ZRANGEBYLEX', index, '-', '(\1')[1]
if not mark or lost[1] then
  redis.call('DEL', index .. '.check') -- deletes nothing, but lets the next writes work on a full server: see put.lua
  redis.call('ZREM', index, mark or '', unpack(lost))
  mark = '\0' .. ARGV[1]
  redis.call('ZADD', index, '0', mark)
end
reply[1] = string.sub(mark, 2)
return reply

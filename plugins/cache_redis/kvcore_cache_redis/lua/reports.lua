-- Saves, purges or reads the reports of nodes and workers. It uses only commands that the cache needs anyway, so that
-- no further ACL rule is required.
--
-- KEYS: the sorted set of the reports, and a key that does not exist. Each member of the set has the score 0, and
-- consists of the id of a process, the time of its report, and the report, separated by spaces. The set has no TTL,
-- because a server that is full of pinned entries evicts every key that has one.
-- ARGV: "save", an id and a report; or "purge" and an age in milliseconds; or "read", which returns the reports with
-- their ages.

local action = ARGV[1]
redis.call('DEL', KEYS[2]) -- deletes nothing, but lets the next writes work on a full server: see put.lua

-- Read the server's clock without TIME: from the TTL of a key that expires in the year 5138.
local END_MS = '100000000000000'
redis.call('SET', KEYS[2], '', 'PXAT', END_MS)
local now_ms = END_MS - redis.call('PTTL', KEYS[2])
redis.call('DEL', KEYS[2])

if action == 'save' then
  local id = ARGV[2]
  for _, member in ipairs(redis.call('ZRANGEBYLEX', KEYS[1], '[' .. id .. ' ', '(' .. id .. '!')) do
    redis.call('ZREM', KEYS[1], member)
  end
  redis.call('ZADD', KEYS[1], '0', string.format('%s %.0f ', id, now_ms) .. ARGV[3])
  return {}
end

local reports = {}
for _, member in ipairs(redis.call('ZRANGEBYLEX', KEYS[1], '-', '+')) do
  local saved_ms, start = string.match(member, '^%S+ (%d+) ()')
  local age_ms = math.max(0, now_ms - saved_ms)
  if action == 'read' then
    table.insert(reports, {string.sub(member, start), age_ms})
  elseif age_ms >= tonumber(ARGV[2]) then
    redis.call('ZREM', KEYS[1], member)
  end
end
return reports

-- Saves, purges or reads the reports of nodes and workers. It uses only commands that the cache needs anyway, so that
-- no further ACL rule is required.
--
-- KEYS: a key that lists the ids of all processes, separated by spaces. Each report is in "<that key>.<id>".
-- ARGV: "save", an id and a report; or "purge" and an age in milliseconds; or "read", which returns the reports with
-- their ages.

-- The age of a report is this TTL minus its remaining TTL. The TTL is long, so that `volatile-ttl` evicts cached
-- entries before reports.
local TTL_MS = 86400000
local action = ARGV[1]
local ids, reports = {}, {}

for id in string.gmatch(redis.call('GET', KEYS[1]) or '', '%S+') do
  local key = KEYS[1] .. '.' .. id
  if action == 'save' then
    if id ~= ARGV[2] then
      table.insert(ids, id)
    end
  else
    local ttl_ms = redis.call('PTTL', key)
    if action == 'purge' and (ttl_ms < 0 or TTL_MS - ttl_ms >= tonumber(ARGV[2])) then
      redis.call('DEL', key)
    elseif ttl_ms >= 0 then
      table.insert(ids, id)
      table.insert(reports, {redis.call('GET', key), TTL_MS - ttl_ms})
    end
  end
end

if action == 'read' then
  return reports
end

redis.call('DEL', KEYS[1]) -- lets the writes below work on a full server: see put.lua
if action == 'save' then
  table.insert(ids, ARGV[2])
  redis.call('SET', KEYS[1] .. '.' .. ARGV[2], ARGV[3], 'PX', TTL_MS)
end
redis.call('SET', KEYS[1], table.concat(ids, ' '), 'PX', TTL_MS)
return {}

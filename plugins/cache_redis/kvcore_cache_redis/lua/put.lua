-- Functions that write slots, and that respect maxmemory.
--
-- A full server refuses a SET only if it is the first write of its script. After any successful write, even a DEL of a
-- missing key, the script may use as much memory as it likes. Scripts that must work on a full server therefore begin
-- with a DEL. Slots must not overfill the server, so here the first write is always a SET. If it is refused, the script
-- fills no slot. `is_full` is nil until that first write.
local is_full = nil

local function try_set(...)
  local failure = redis.pcall('SET', ...).err
  is_full = failure ~= nil
  if failure and not string.find(failure, 'OOM', 1, true) then
    redis.call('SET', ...) -- any other error: repeat the command, so that it raises
  end
end

-- Empties a slot. If this is the script's first write, a SET comes first, to find out whether the server is full.
local function drop(slot)
  if is_full == nil then
    try_set(slot, 'L', 'PX', '1000')
  end
  redis.call('DEL', slot)
end

-- Fills a slot, and returns whether there was memory for it. If not, the slot is emptied, so that nothing older stays.
local function put(slot, content, ttl_ms)
  if not is_full then
    try_set(slot, content, 'PX', ttl_ms)
  end
  if is_full then
    drop(slot)
  end
  return not is_full
end

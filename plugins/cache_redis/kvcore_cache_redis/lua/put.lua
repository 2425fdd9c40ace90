-- Redis enforces maxmemory only until the first write of a script, even if that is a DEL. So the first write is always a
-- SET, and its result holds for the whole script.
local is_full = nil

local function try_set(...)
  local failure = redis.pcall('SET', ...).err
  is_full = failure ~= nil
  if failure and not string.find(failure, 'OOM', 1, true) then
    redis.call('SET', ...) -- raises the error
  end
end

-- Empties a slot.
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

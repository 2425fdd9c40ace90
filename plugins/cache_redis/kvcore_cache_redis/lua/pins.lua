-- Functions that keep the index of pinned entries. cache.py explains pins.
--
-- The index is the last of the script's KEYS. A script that calls `pin` or `unpin` must end with `update_index`.

local index = KEYS[#KEYS]
local pinned, unpinned = {}, {} -- both have the slot as their key, so that the last call for a slot counts

local function is_pinned(slot)
  return redis.call('PTTL', slot) == -1
end

local function pin(slot)
  pinned[slot], unpinned[slot] = true, nil
end

-- Call this before a stored version replaces or drops the slot's entry. If Redis has evicted the pinned entry, the slot
-- stays in the index, so that pinned.lua notices the loss. Returns whether the entry was pinned.
local function unpin(slot)
  local was_pinned = is_pinned(slot)
  if was_pinned then
    pinned[slot], unpinned[slot] = nil, true
  end
  return was_pinned
end

-- One command for all slots takes much less time than a command for each.
local function update_index()
  local added, removed = {}, {}
  for slot in pairs(pinned) do
    added[#added + 1] = '0'
    added[#added + 1] = slot
  end
  for slot in pairs(unpinned) do
    removed[#removed + 1] = slot
  end

  if added[1] then
    redis.call('ZADD', index, unpack(added))
  end
  if removed[1] then
    redis.call('ZREM', index, unpack(removed))
  end
end

-- Fills a slot. If the server has no memory for the entry, the slot is removed, so that no older entry stays.
local function put(slot, entry, lifetime_ms)
  if redis.pcall('SET', slot, entry, 'PX', lifetime_ms).err then
    redis.call('DEL', slot)
  end
end

-- Checks the token of a lease. `head` has the first 26 bytes of the slot, which are usually all.
local function has_token(slot, head, token)
  return (#head < 26 and head or redis.call('GET', slot)) == 'L' .. token
end

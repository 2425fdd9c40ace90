-- Comparing versions as text is safe in every locale: they are lowercase hex digits.
local function parse_version(entry)
  -- In msgpack, 24 digits have a header of one byte, and 48 digits one of two ("str 8").
  return string.byte(entry, 2) == 0xd9 and string.sub(entry, 4, 51) or string.sub(entry, 3, 26)
end

-- Returns the first 51 bytes of a slot, and the version of its entry. An empty slot or a lease has no version.
local function read_head(slot)
  local head = redis.call('GETRANGE', slot, '0', '50') -- Redis converts numbers slowly
  return head, head ~= '' and string.byte(head) ~= 76 and parse_version(head) -- "L"
end

-- Checks the id of a lease. Its head is usually all of it.
local function has_lease(slot, head, lease_id)
  return (#head < 51 and head or redis.call('GET', slot)) == 'L' .. lease_id
end

-- Returns the version of an encoded entry. Versions consist of lowercase hex digits, so Lua compares them correctly in
-- every locale.
local function parse_version(entry)
  -- The entry is a msgpack array whose first item is the version. A version of 48 digits has the two-byte header 0xd9
  -- 0x30, and a version of 24 digits has a one-byte header.
  return string.byte(entry, 2) == 0xd9 and string.sub(entry, 4, 51) or string.sub(entry, 3, 26)
end

-- Returns the head of a slot, which is its first 51 bytes, and the version of its entry. The version is false for an
-- empty slot or a lease.
local function read_head(slot)
  local head = redis.call('GETRANGE', slot, '0', '50') -- strings, because Redis converts Lua numbers slowly
  return head, head ~= '' and string.byte(head) ~= 76 and parse_version(head) -- 76 is "L", which begins a lease
end

-- Returns whether a slot has the lease with this id. The head usually contains the whole lease, which saves a GET.
local function has_lease(slot, head, lease_id)
  return (#head < 51 and head or redis.call('GET', slot)) == 'L' .. lease_id
end

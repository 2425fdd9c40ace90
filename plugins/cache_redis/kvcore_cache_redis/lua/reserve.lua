-- kvcore.backends.slots.reserve, for many slots.
--
-- KEYS: the slots. ARGV: for each slot a lease id, "reader" or "writer", and a TTL in milliseconds.
-- Returns for each slot 1 if the lease is granted, or else another caller's lease or the version of the entry. The
-- version of a pinned entry, which has no TTL, follows a "P".

local replies = {}
for i, slot in ipairs(KEYS) do
  local lease_id, caller, ttl_ms = ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head, cached_version = read_head(slot)
  if cached_version then
    replies[i] = redis.call('PTTL', slot) == -1 and 'P' .. cached_version or cached_version
  elseif head == '' or caller == 'writer' then
    put(slot, 'L' .. lease_id, ttl_ms) -- on a full server, act as if it was granted and then evicted
    replies[i] = 1
  else
    replies[i] = has_lease(slot, head, lease_id) and 1 or redis.call('GET', slot)
  end
end
return replies

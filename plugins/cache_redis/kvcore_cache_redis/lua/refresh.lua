-- kvcore.slots.refresh, for many slots.
--
-- KEYS: the slots. ARGV: for each slot the version in the store, its entry or "", a token, and a lifetime in milliseconds.

for i, slot in ipairs(KEYS) do
  local stored, entry, token, lifetime_ms = ARGV[4 * i - 3], ARGV[4 * i - 2], ARGV[4 * i - 1], ARGV[4 * i]
  local head = redis.call('GETRANGE', slot, '0', '25')
  local held = string.sub(head, 3)
  local is_lease = string.byte(head) == 76 -- "L"
  if is_lease and not has_token(slot, head, token) then
    redis.call('DEL', slot)
  elseif is_lease or head ~= '' and (held < stored or held == stored and entry ~= '') then
    if entry == '' then
      redis.call('DEL', slot)
    else
      put(slot, entry, lifetime_ms)
    end
  end
end

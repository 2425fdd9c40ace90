-- kvcore.slots.install, for many slots.
--
-- KEYS: the slots. ARGV: for each slot an entry, a token, and a lifetime in milliseconds.

for i, slot in ipairs(KEYS) do
  local entry, token, lifetime_ms = ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head = redis.call('GETRANGE', slot, '0', '25')
  if string.byte(head) == 76 then -- "L"
    if has_token(slot, head, token) then
      put(slot, entry, lifetime_ms)
    end
  -- Text comparison is safe in every locale: versions are lowercase hex digits.
  elseif head ~= '' and string.sub(head, 3) < string.sub(entry, 3, 26) then
    put(slot, entry, lifetime_ms)
  end
end

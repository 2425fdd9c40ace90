-- kvcore.slots.reserve, for many slots.
--
-- KEYS: the slots. ARGV: for each slot a token, "reader" or "writer", and a lifetime in milliseconds.
-- Returns for each slot 1 (granted), 0 (not granted), or the version of the entry that it contains.

local answers = {}
for i, slot in ipairs(KEYS) do
  local token, caller, lifetime_ms = ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head = redis.call('GETRANGE', slot, '0', '25') -- Redis converts numbers slowly
  local is_lease = string.byte(head) == 76 -- "L"
  if head == '' or is_lease and caller == 'writer' then
    redis.call('SET', slot, 'L' .. token, 'PX', lifetime_ms)
    answers[i] = 1
  elseif is_lease then
    answers[i] = redis.call('GET', slot) == 'L' .. token and 1 or 0
  else
    answers[i] = string.sub(head, 3)
  end
end
return answers

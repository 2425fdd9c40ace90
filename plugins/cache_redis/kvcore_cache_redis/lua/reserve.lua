-- kvcore.slots.reserve, for many slots.
--
-- KEYS: the slots. ARGV: for each slot a token, "reader" or "writer", and a lifetime in milliseconds.
-- Returns for each slot 1 (granted), 0 (not granted), or the version of the entry that it contains.

local answers = {}
for i, slot in ipairs(KEYS) do
  local token, caller, lifetime_ms = ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head, held = head_of(slot)
  if held then
    answers[i] = held
  elseif head == '' or caller == 'writer' then
    put(slot, 'L' .. token, lifetime_ms) -- without memory, the lease counts as granted and evicted
    answers[i] = 1
  else
    answers[i] = has_token(slot, head, token) and 1 or 0
  end
end
return answers

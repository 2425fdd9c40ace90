-- kvcore.slots.install, for many slots.
--
-- KEYS: the slots, then that of the fence. ARGV: for each slot an entry, a token, and a lifetime in milliseconds; then a
-- string with a byte for each slot, which is 1 for an accepted entry.
-- Returns for each slot 1 if it now has this version or a newer one, else 0.

local shown = {}
local fence = redis.call('GET', KEYS[#KEYS])
for i = 1, #KEYS - 1 do
  local slot, entry, token, lifetime_ms = KEYS[i], ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local head, held = head_of(slot)
  if held and held >= version_in(entry) then
    shown[i] = 1
  elseif fence and string.byte(ARGV[#ARGV], i) == 1 and 'L' .. version_in(entry) < fence then
    shown[i] = 0
  elseif held or has_token(slot, head, token) then
    shown[i] = put(slot, entry, lifetime_ms) and 1 or 0
  else
    shown[i] = 0
  end
end
return shown

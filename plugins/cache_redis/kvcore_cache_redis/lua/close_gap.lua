-- Closes a gap if it is still the open one.
--
-- KEYS: the index of pinned entries. ARGV: the id of the gap.

local _, gap = read_gap(KEYS[1])
if gap == ARGV[1] then
  replace_gap(KEYS[1], gap, '')
end

-- Continues a SCAN, and returns its cursor and the number of slots.
--
-- ARGV: the cursor and the pattern.

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', '1000')
return {page[1], #page[2]}

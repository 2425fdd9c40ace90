-- Takes one step of a SCAN, and returns the next cursor and the number of slots that it found.
--
-- ARGV: the cursor and the pattern.

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', '1000')
return {page[1], #page[2]}

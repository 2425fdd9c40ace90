DELETE FROM kvcore_entries
WHERE key = ANY (%(keys)b::text[]) AND version = ''
RETURNING true;

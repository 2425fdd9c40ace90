DELETE FROM kv
WHERE key = ANY (%(keys)b::text[]) AND version = ''
RETURNING true;

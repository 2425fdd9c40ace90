SELECT id, keys, versions
FROM changes
WHERE id = ANY (%(ids)b::int8[]) AND versions IS NOT NULL;

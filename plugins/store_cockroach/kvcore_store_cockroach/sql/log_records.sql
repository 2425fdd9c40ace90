SELECT id, keys, deletions
FROM changes
WHERE id = ANY (%(ids)b::int8[]);

SELECT id, keys, versions
FROM kvcore_changes
WHERE id = ANY (%(ids)b::int8[]);

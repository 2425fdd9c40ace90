SELECT id, at_us, size_bytes
FROM kvcore_changes
WHERE id = ANY (%(ids)b::int8[]);

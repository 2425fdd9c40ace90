SELECT id, at_us, size_bytes, total_changes
FROM kvcore_changes
WHERE id = ANY (%(ids)b::int8[]);

SELECT id, at_us, size_bytes
FROM changes
WHERE id = ANY (%(ids)b::int8[]);

DELETE FROM kvcore_changes
WHERE id = ANY (%(ids)b::int8[])
RETURNING id;

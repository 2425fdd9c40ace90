-- Removes the oldest fences. Returns a row for each.
DELETE FROM kvcore_fences
WHERE version = ANY (ARRAY(
    SELECT version
    FROM kvcore_fences
    WHERE version < %(before)b::text
    ORDER BY version
    LIMIT %(limit)b::int8
    FOR UPDATE SKIP LOCKED
))
RETURNING true;

-- Removes the oldest fences. Returns a row for each.
DELETE FROM kvcore_fences
WHERE version {in} ({array}(
    SELECT version
    FROM kvcore_fences
    WHERE version < %(before)b::text
    ORDER BY version
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

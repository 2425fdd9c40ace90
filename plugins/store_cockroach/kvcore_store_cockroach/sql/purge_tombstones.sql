-- Removes the oldest tombstones. Returns a row for each.
DELETE FROM kvcore_entries
WHERE key {in} ({array}(
    SELECT key
    FROM kvcore_entries
    WHERE deleted_at_ms < %(before_ms)b::int8
    ORDER BY deleted_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

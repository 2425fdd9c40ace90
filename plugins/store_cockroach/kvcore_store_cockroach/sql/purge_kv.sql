-- Removes the first rows of a range that were deleted, or have expired, before a time. The condition is there twice, because a
-- row may be written between the search and the removal.
WITH written AS (
    DELETE FROM kv
    WHERE key IN (
            SELECT key
            FROM kv
            WHERE key > %(after)b::text
                AND key <= %(until)b::text
                AND (value IS NULL AND version < %(before)b::text OR value IS NOT NULL AND expires_at_ms < %(before_ms)b::int8)
            ORDER BY key
            LIMIT %(limit)b::int8
        )
        AND (value IS NULL AND version < %(before)b::text OR value IS NOT NULL AND expires_at_ms < %(before_ms)b::int8)
    RETURNING key, version AS deletion, value IS NOT NULL AS is_change
) /* log */
SELECT key FROM written;

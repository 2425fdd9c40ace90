-- Returns the current purge horizon, and the two values that it must reach before more rows can be purged: the highest
-- timestamp among the oldest `limit` tombstones that are old enough, and the highest fence that is old enough.
SELECT
    {horizon},
    (
        SELECT max(right(version, 24))
        FROM (
            SELECT version
            FROM kvcore_entries
            WHERE deleted_at_ms >= %(deleted_since_ms)b::int8 AND deleted_at_ms < %(before_ms)b::int8
            ORDER BY deleted_at_ms
            LIMIT %(limit)b::int8
        ) AS due
        WHERE right(version, 24) < %(before)b::text
    ),
    (SELECT max(version) FROM kvcore_fences WHERE version >= %(deleted_since)b::text AND version < %(before)b::text);

-- Returns the horizon, and the highest stamps of the oldest tombstones and fences that are due.
SELECT
    {horizon},
    (
        SELECT max(right(version, 24))
        FROM (
            SELECT version
            FROM kvcore_entries
            WHERE deleted_at_ms < %(before_ms)b::int8
            ORDER BY deleted_at_ms
            LIMIT %(limit)b::int8
        ) AS due
        WHERE right(version, 24) < %(before)b::text
    ),
    (SELECT max(version) FROM kvcore_fences WHERE version < %(before)b::text);

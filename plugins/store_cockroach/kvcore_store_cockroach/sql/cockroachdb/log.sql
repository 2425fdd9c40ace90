-- Replaces the marker in each statement that changes keys. CockroachDB has no statement-level triggers.
, numbered AS (
    UPDATE change_lanes
    SET last_id = last_id + 1
    WHERE lane = %(lane)b::int8 AND EXISTS (SELECT 1 FROM written WHERE is_change)
    RETURNING last_id
),
logged AS (
    INSERT INTO changes (id, at_us, size_bytes, keys, deletions)
    SELECT last_id, (extract(epoch FROM clock_timestamp()) * 1000000)::int8, size_bytes, keys, deletions
    FROM numbered, (
        SELECT sum(octet_length(key))::int8 AS size_bytes, array_agg(key) AS keys, array_agg(deletion) AS deletions
        FROM written
        WHERE is_change
    ) AS batch
    RETURNING id
)

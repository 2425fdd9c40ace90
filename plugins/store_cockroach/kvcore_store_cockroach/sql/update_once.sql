-- As update.sql, for requests without a stored result. Also stores their results: see create_once.sql.
WITH mutation (key, version, value, media_type, expires_at_ms, deleted_at_ms, expected, request_id, at_ms, outcome) AS (
    SELECT *
    FROM unnest(
        %(keys)b::text[],
        %(versions)b::text[],
        %(values)b::bytea[],
        %(media_types)b::text[],
        %(expiries)b::int8[],
        %(deletions)b::int8[],
        %(expected)b::text[],
        %(request_ids)b::bytea[],
        %(times_ms)b::int8[],
        %(outcomes)b::text[]
    )
),
written AS (
    UPDATE kv
    SET version = mutation.version,
        value = mutation.value,
        media_type = mutation.media_type,
        expires_at_ms = mutation.expires_at_ms,
        deleted_at_ms = mutation.deleted_at_ms
    FROM mutation
    WHERE kv.key = ANY (%(keys)b::text[]) -- a join alone may be planned as a full scan while the table is small
        AND kv.key || '' = mutation.key -- keeps the planner from searching for all keys once per mutation
        AND kv.version < mutation.version
        AND (mutation.expected = '*' OR mutation.expected = kv.version)
        AND kv.value IS NOT NULL
        AND (kv.expires_at_ms IS NULL OR kv.expires_at_ms > %(now_ms)b::int8)
        AND mutation.request_id NOT IN (SELECT request_id FROM answered WHERE request_id = ANY (%(request_ids)b::bytea[]))
    RETURNING kv.key, kv.version
),
saved AS (
    INSERT INTO answered (request_id, at_ms, outcome)
    SELECT mutation.request_id, mutation.at_ms, mutation.outcome
    FROM mutation
    JOIN written ON written.key = mutation.key
    RETURNING request_id
) {log}
SELECT mutation.key
FROM mutation
JOIN saved ON saved.request_id = mutation.request_id;

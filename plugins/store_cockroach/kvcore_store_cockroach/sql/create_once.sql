-- As create.sql, for requests without a stored result. Also stores their results. If two statements apply one request at
-- the same time, the second violates the primary key of `answered`, and changes nothing.
WITH mutation (key, version, value, media_type, expires_at_ms, deleted_at_ms, request_id, at_ms, outcome) AS (
    SELECT *
    FROM unnest(
        %(keys)b::text[],
        %(versions)b::text[],
        %(values)b::bytea[],
        %(media_types)b::text[],
        %(expiries)b::int8[],
        %(deletions)b::int8[],
        %(request_ids)b::bytea[],
        %(times_ms)b::int8[],
        %(outcomes)b::text[]
    )
),
written AS (
    INSERT INTO kv AS existing (key, version, value, media_type, expires_at_ms, deleted_at_ms)
    SELECT key, version, value, media_type, expires_at_ms, deleted_at_ms
    FROM mutation
    WHERE mutation.request_id NOT IN (SELECT request_id FROM answered WHERE request_id = ANY (%(request_ids)b::bytea[]))
    AND NOT EXISTS (
        SELECT 1
        FROM kvcore_fences AS fence
        WHERE fence.version > %(fences_after)b::text -- for the index
            AND fence.version > mutation.version
            AND left(mutation.key, length(fence.prefix)) = fence.prefix
    )
    ON CONFLICT (key) DO UPDATE
        SET version = excluded.version,
            value = excluded.value,
            media_type = excluded.media_type,
            expires_at_ms = excluded.expires_at_ms,
            deleted_at_ms = excluded.deleted_at_ms
        WHERE existing.version < excluded.version
            AND (existing.value IS NULL OR existing.expires_at_ms <= %(now_ms)b::int8)
    RETURNING key, version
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

-- Plain writes that may pass a fence while the key has the expected version. A fence that was added since may still stop them.
WITH written AS (
    UPDATE kv
    SET version = mutation.version,
        value = mutation.value,
        media_type = mutation.media_type,
        expires_at_ms = mutation.expires_at_ms,
        deleted_at_ms = mutation.deleted_at_ms
    FROM unnest(
        %(keys)b::text[],
        %(versions)b::text[],
        %(values)b::bytea[],
        %(media_types)b::text[],
        %(expiries)b::int8[],
        %(deletions)b::int8[],
        %(expected)b::text[]
    ) AS mutation (key, version, value, media_type, expires_at_ms, deleted_at_ms, expected)
    WHERE kv.key = ANY (%(keys)b::text[]) -- a join alone may be planned as a full scan while the table is small
        AND kv.key || '' = mutation.key -- keeps the planner from searching for all keys once per mutation
        AND kv.version < mutation.version
        AND mutation.expected = kv.version
        AND kv.value IS NOT NULL
        AND (kv.expires_at_ms IS NULL OR kv.expires_at_ms > %(now_ms)b::int8)
        AND NOT EXISTS (
            SELECT 1
            FROM kvcore_fences AS fence
            WHERE fence.version > %(fences_after)b::text -- for the index
                AND fence.version > mutation.version
                AND fence.version <= right(mutation.expected, 24)
                AND left(mutation.key, length(fence.prefix)) = fence.prefix
        )
    RETURNING kv.key, kv.version
) {log}
SELECT key FROM written;

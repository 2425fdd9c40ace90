-- Writes keys after lock_keys.sql, so each has a row. update.sql explains the join.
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
        %(deletions)b::int8[]
    ) AS mutation (key, version, value, media_type, expires_at_ms, deleted_at_ms)
    WHERE kv.key = ANY (%(keys)b::text[]) AND kv.key || '' = mutation.key
    RETURNING kv.key, kv.version
) {log}
SELECT count(*) FROM written;

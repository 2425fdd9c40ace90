-- Writes keys after lock_keys.sql, so each has a row.
WITH written AS (
    UPDATE kvcore_entries AS existing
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
    WHERE existing.key = ANY (%(keys)b::text[]) -- a join alone may be planned as a full scan while the table is small
        AND existing.key || '' = mutation.key -- keeps the planner from searching for all keys once per mutation
    RETURNING existing.key, existing.version
) {log}
SELECT count(*) FROM written;

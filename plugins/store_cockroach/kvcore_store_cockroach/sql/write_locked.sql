-- Writes the entries of a transaction. Every key has a row, because lock_keys.sql has added placeholders.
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
    -- The join already implies this condition, but without it the planner may choose a full scan while the table is
    -- small.
    WHERE existing.key = ANY (%(keys)b::text[])
        -- Appending '' hides the index from the join. Otherwise the planner may repeat the search for all keys once for
        -- each mutation.
        AND existing.key || '' = mutation.key
    RETURNING existing.key, existing.version
) {log}
SELECT count(*) FROM written;

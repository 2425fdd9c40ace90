-- Writes each mutation that is newer than its key, unless it is below a prefix fence or the purge horizon. Returns the
-- keys that were written. apply.py decides the others.
WITH written AS (
    INSERT INTO kvcore_entries AS existing (key, version, value, media_type, expires_at_ms, deleted_at_ms{long_key_column})
    SELECT *
    FROM unnest(
        %(keys)b::text[],
        %(versions)b::text[],
        %(values)b::bytea[],
        %(media_types)b::text[],
        %(expiries)b::int8[],
        %(deletions)b::int8[]{long_keys_parameter}
    ) AS mutation (key, version, value, media_type, expires_at_ms, deleted_at_ms{long_key_column})
    WHERE mutation.version <> '000000000000000000000000' -- a probe tests the server, and writes nothing
    AND (%(restored)b::bool OR mutation.version >= {horizon})
    AND NOT EXISTS (
        SELECT 1
        FROM kvcore_fences AS fence
        WHERE fence.version > %(fences_after)b::text -- the lowest version of the batch, so that the index can be used
            AND fence.version > mutation.version
            AND left({whole_mutation_key}, length(fence.prefix)) = fence.prefix
    )
    ON CONFLICT (key) DO UPDATE
        SET version = excluded.version,
            value = excluded.value,
            media_type = excluded.media_type,
            expires_at_ms = excluded.expires_at_ms,
            deleted_at_ms = excluded.deleted_at_ms
        WHERE existing.version < excluded.version
            AND (NOT %(restored)b::bool OR right(existing.version, 24) <= right(excluded.version, 24))
    RETURNING {whole_key_as_key}, version
) {log}
SELECT key FROM written;

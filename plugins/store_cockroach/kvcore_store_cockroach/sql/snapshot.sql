-- Reads the snapshot of a transaction. There are three kinds of rows: an entry with its highest prefix fence, a saved
-- result, and the purge horizon with the time of the last `kvctl store accept`. If the values together exceed
-- `max_bytes`, all of them are left out.
SELECT
    key,
    version,
    CASE WHEN total_bytes <= %(max_bytes)b::int8 THEN value END,
    media_type,
    expires_at_ms,
    (
        SELECT max(fence.version)
        FROM kvcore_fences AS fence
        -- A fence matters only if the key is missing or can expire. This is not a CASE around the subquery, because
        -- CockroachDB restricts subqueries there.
        WHERE (sized.value IS NULL OR sized.expires_at_ms IS NOT NULL)
            AND fence.version > %(fences_after)b::text
            AND fence.version > sized.version
            AND left(sized.key, length(fence.prefix)) = fence.prefix
    ),
    total_bytes,
    NULL::bytea,
    NULL::bytea
FROM (
    SELECT *, (sum(coalesce(octet_length(value), 0)) OVER ())::int8 AS total_bytes
    FROM (
        SELECT {whole_key_as_key}, version, value, media_type, expires_at_ms
        FROM kvcore_entries
        WHERE key = ANY (%(value_keys)b::text[])
        UNION ALL
        SELECT {whole_key}, version, CASE WHEN value IS NOT NULL THEN ''::bytea END, media_type, expires_at_ms
        FROM kvcore_entries
        WHERE key = ANY (%(other_keys)b::text[])
    ) AS entries
) AS sized
UNION ALL
SELECT NULL::text, NULL::text, NULL::bytea, NULL::text, NULL::int8, NULL::text, 0::int8, digest, result
FROM kvcore_results
WHERE digest = ANY (%(digests)b::bytea[])
UNION ALL
SELECT NULL::text, NULL::text, NULL::bytea, NULL::text, accepted_at_ms, horizon, 0::int8, NULL::bytea, NULL::bytea
FROM kvcore_store
WHERE id = 0;

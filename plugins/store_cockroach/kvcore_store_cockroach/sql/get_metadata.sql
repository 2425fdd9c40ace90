-- Reads entries by key without their values. A value is returned as empty bytes, and a tombstone as NULL.
SELECT
    {whole_key},
    version,
    CASE WHEN value IS NOT NULL THEN ''::bytea END,
    media_type,
    expires_at_ms
FROM kvcore_entries
WHERE key = ANY (%(keys)b::text[]);

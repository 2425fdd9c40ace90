-- Entries of some keys, with an empty value in place of each value.
SELECT
    key,
    version,
    CASE WHEN value IS NOT NULL THEN ''::bytea END,
    media_type,
    expires_at_ms
FROM kvcore_entries
WHERE key = ANY (%(keys)b::text[]);

-- Reads entries by key. For a value larger than `max_bytes`, returns only its size.
SELECT
    {whole_key},
    octet_length(value),
    version,
    CASE WHEN octet_length(value) <= %(max_bytes)b::int8 THEN value END,
    media_type,
    expires_at_ms
FROM kvcore_entries
WHERE key = ANY (%(keys)b::text[]);

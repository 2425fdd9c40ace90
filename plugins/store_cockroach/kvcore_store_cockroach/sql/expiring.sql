-- Lists the values that expire within a span of time. Once the keys exceed `max_bytes`, returns NULL in their place.
SELECT
    CASE WHEN (sum(octet_length(key)) OVER (ORDER BY expires_at_ms, key))::int8 <= %(max_bytes)b::int8 THEN key END,
    version
FROM (
    SELECT {whole_key_as_key}, version, expires_at_ms
    FROM kvcore_entries
    WHERE expires_at_ms > %(after_ms)b::int8
        AND expires_at_ms <= %(until_ms)b::int8
        AND deleted_at_ms IS NULL
    ORDER BY expires_at_ms
    LIMIT %(limit)b::int8
) AS due;

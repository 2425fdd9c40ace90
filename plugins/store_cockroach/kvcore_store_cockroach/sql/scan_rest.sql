-- As scan.sql, for a prefix without an upper bound.
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kv
WHERE key >= %(prefix)b::text
    AND key > %(after)b::text
ORDER BY key
LIMIT %(limit)b::int8;

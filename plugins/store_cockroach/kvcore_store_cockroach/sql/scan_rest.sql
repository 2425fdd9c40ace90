-- As scan.sql, for a range without an upper bound.
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kvcore_entries
WHERE key >= %(start)b::text
ORDER BY key
LIMIT %(limit)b::int8;

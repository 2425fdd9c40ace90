-- As scan.sql, in descending order.
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kvcore_entries
WHERE key >= %(start)b::text
    AND key < %(end)b::text
ORDER BY key DESC
LIMIT %(limit)b::int8;

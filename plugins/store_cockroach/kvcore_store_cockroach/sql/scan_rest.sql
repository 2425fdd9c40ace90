-- As scan.sql, for a range without an upper bound.
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kvcore_entries{live_hint}
WHERE {is_live}
    AND {live_key} >= %(start)b::text
ORDER BY {live_key}
LIMIT %(limit)b::int8;

-- Lists the next keys, including expired keys and tombstones (which have no size).
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kvcore_entries
WHERE key >= %(start)b::text
    AND key < %(end)b::text
ORDER BY key
LIMIT %(limit)b::int8;

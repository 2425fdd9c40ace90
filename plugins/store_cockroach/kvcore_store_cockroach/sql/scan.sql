-- Lists the next keys, including expired keys and tombstones (which have no size).
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kv
WHERE key >= %(prefix)b::text
    AND key > %(after)b::text
    AND key < %(stop)b::text
ORDER BY key
LIMIT %(limit)b::int8;

-- Lists the next keys that are not tombstones, including expired keys, which the caller skips. If this statement
-- skipped them, the limit would no longer bound the number of rows that it reads.
SELECT key, version, octet_length(value), media_type, expires_at_ms
FROM kvcore_entries{live_hint}
WHERE {is_live}
    AND {live_key} >= %(start)b::text
    AND {live_key} < %(end)b::text
ORDER BY {live_key}
LIMIT %(limit)b::int8;

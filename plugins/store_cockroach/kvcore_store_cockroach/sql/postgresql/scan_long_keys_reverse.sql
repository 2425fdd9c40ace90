-- As scan_long_keys.sql, in descending order.
SELECT *
FROM (
    SELECT {whole_key} || '' AS key, version, octet_length(value), media_type, expires_at_ms
    FROM kvcore_entries
    WHERE {is_live} AND {live_key} BETWEEN %(lowest)b::text AND %(highest)b::text
    OFFSET 0
) AS entries
WHERE key >= %(start)b::text AND (key < %(end)b::text) IS NOT FALSE
ORDER BY key DESC
LIMIT %(limit)b::int8;

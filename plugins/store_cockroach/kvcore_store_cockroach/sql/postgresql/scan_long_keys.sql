-- As scan.sql, for a part of the index that has long keys: see long_keys.py. Reads all rows from the index key `lowest`
-- to `highest`, and sorts them by their whole keys. `end` is NULL if the range has no upper bound.
SELECT *
FROM (
    -- Appending '' loads the key, and OFFSET keeps the planner from repeating that for each comparison.
    SELECT {whole_key} || '' AS key, version, octet_length(value), media_type, expires_at_ms
    FROM kvcore_entries
    WHERE {is_live} AND {live_key} BETWEEN %(lowest)b::text AND %(highest)b::text
    OFFSET 0
) AS entries
WHERE key >= %(start)b::text AND (key < %(end)b::text) IS NOT FALSE
ORDER BY key
LIMIT %(limit)b::int8;

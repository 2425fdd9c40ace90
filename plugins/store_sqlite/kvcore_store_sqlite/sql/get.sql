-- Returns one row for each requested key, in the order of the request. No ORDER BY is needed, because SQLite always
-- makes the left table of a LEFT JOIN the outer loop.
SELECT existing.version, coalesce(existing.value, kvcore_large_values.value), existing.media_type, existing.expires_at
FROM carray(:keys) AS requested
LEFT JOIN {table} AS existing ON existing.key = requested.value
LEFT JOIN kvcore_large_values ON kvcore_large_values.id = existing.large_id;

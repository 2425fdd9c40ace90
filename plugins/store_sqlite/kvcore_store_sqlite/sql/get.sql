-- Returns one row for each requested key, in the order of the request. No ORDER BY is needed, because SQLite always
-- makes the left table of a LEFT JOIN the outer loop.
SELECT
    existing.key IS NOT NULL, {metadata},
    CAST(coalesce(existing.value, kvcore_external_values.value) AS BLOB), CAST(value_checksum AS INTEGER)
FROM carray(:keys) AS requested
LEFT JOIN {table} AS existing ON existing.key = requested.value
LEFT JOIN kvcore_external_values ON kvcore_external_values.id = existing.external_id;

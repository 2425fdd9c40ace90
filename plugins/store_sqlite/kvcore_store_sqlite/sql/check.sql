-- Reads every entry with its checksums.
SELECT
    CAST(key AS BLOB), {metadata},
    CAST(coalesce(existing.value, kvcore_large_values.value) AS BLOB), CAST(value_checksum AS INTEGER)
FROM {table} AS existing
LEFT JOIN kvcore_large_values ON kvcore_large_values.id = existing.large_id;

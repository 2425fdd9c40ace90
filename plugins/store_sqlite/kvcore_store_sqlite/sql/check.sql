-- Reads every entry with its checksums.
SELECT
    CAST(key AS BLOB), {metadata},
    CAST(coalesce(existing.value, kvcore_external_values.value) AS BLOB), CAST(value_checksum AS INTEGER)
FROM {table} AS existing
LEFT JOIN kvcore_external_values ON kvcore_external_values.id = existing.external_id;

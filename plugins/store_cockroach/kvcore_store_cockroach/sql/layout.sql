-- Reads nothing, but fails if a table or a column is missing.
SELECT 1
FROM
    (SELECT name, oldest_version, applied_at, pinged_at FROM kvcore_migrations) AS migrations,
    (SELECT key, version, value, media_type, expires_at_ms, deleted_at_ms {long_key_column} FROM kvcore_entries) AS entries,
    (SELECT digest, expires_at_ms, result FROM kvcore_results) AS results,
    (SELECT id, at_us, size_bytes, total_changes, keys, versions FROM kvcore_changes) AS changes,
    (SELECT version, prefix FROM kvcore_fences) AS fences,
    (SELECT id, horizon, seed, accepted_at_ms, replaced_by FROM kvcore_store) AS store_row,
    (SELECT process_id, at_ms, report FROM kvcore_reports) AS reports
WHERE false;

-- As put.sql, for tombstones. The last line does the work of the trigger `{table}_toggled`, which would otherwise
-- write each row a second time.
INSERT INTO {table} (key, version, media_type, expires_at, checksum, is_tombstone)
VALUES (?, ?, ?, ?, ?, 1)
ON CONFLICT (key) DO UPDATE SET
    version = excluded.version, media_type = excluded.media_type, expires_at = excluded.expires_at,
    checksum = excluded.checksum, value_checksum = NULL, size = NULL, external_id = NULL, value = NULL,
    key = key, is_tombstone = 1;

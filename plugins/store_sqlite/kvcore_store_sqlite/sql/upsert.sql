-- Writes an entry, unless the key already has the same version or a newer version.
INSERT INTO {table} (key, version, value, media_type, expires_at, size, large_id, checksum, value_checksum, is_tombstone)
VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?6 IS NULL)
ON CONFLICT (key) DO UPDATE
    SET version = ?2, value = ?3, media_type = ?4, expires_at = ?5, size = ?6, large_id = ?7, checksum = ?8, value_checksum = ?9
    WHERE version < ?2;

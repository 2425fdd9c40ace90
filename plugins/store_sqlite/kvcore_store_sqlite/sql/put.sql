-- Writes entries that have a value. Versions are not compared, because the caller has decided that these entries win.
INSERT INTO {table} (key, version, media_type, expires_at, checksum, value_checksum, size, external_id, value)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (key) DO UPDATE SET
    version = excluded.version, media_type = excluded.media_type, expires_at = excluded.expires_at,
    checksum = excluded.checksum, value_checksum = excluded.value_checksum,
    size = excluded.size, external_id = excluded.external_id, value = excluded.value;

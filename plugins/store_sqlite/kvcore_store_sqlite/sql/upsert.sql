-- A write with no condition, or on the condition that the key does not exist.
-- ?1 key, ?2 version, ?3 value, ?4 media_type, ?5 expires_at, ?6 size, ?7 large_id, ?8 expected, ?9 now
INSERT INTO {table} AS existing (key, version, value, media_type, expires_at, size, large_id)
VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
ON CONFLICT (key) DO UPDATE
    SET version = excluded.version,
        value = excluded.value,
        media_type = excluded.media_type,
        expires_at = excluded.expires_at,
        size = excluded.size,
        large_id = excluded.large_id
    WHERE existing.version < excluded.version
        AND (?8 IS NULL OR existing.size IS NULL OR existing.expires_at <= ?9);

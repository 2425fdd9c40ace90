-- A write on the condition that the key exists, at one version or at any ('*').
-- Apart from the upsert: an INSERT that looks into its own table first goes through a temporary one, at twice the time.
-- ?1 key, ?2 version, ?3 value, ?4 media_type, ?5 expires_at, ?6 size, ?7 large_id, ?8 expected, ?9 now
UPDATE {table}
SET version = ?2,
    value = ?3,
    media_type = ?4,
    expires_at = ?5,
    size = ?6,
    large_id = ?7
WHERE key = ?1
    AND version < ?2
    AND ?8 IN ('*', version)
    AND size IS NOT NULL
    AND (expires_at IS NULL OR expires_at > ?9);

-- Reads the metadata needed to check a write. Skips the value, which may be large.
SELECT key, version, iif(size IS NULL, NULL, x''), media_type, expires_at
FROM {table}
WHERE key IN (SELECT value FROM carray(:keys));

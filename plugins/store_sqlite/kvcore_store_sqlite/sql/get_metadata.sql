-- Reads the metadata needed to check a write. Skips the value, which may be large.
SELECT key, {metadata}, iif(size IS NULL, NULL, x'')
FROM {table}
WHERE key IN (SELECT value FROM carray(:keys));

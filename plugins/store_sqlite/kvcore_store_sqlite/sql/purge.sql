-- Removes up to :limit tombstones that are older than :before. The expression with max() must be exactly the expression
-- of the index `{table}_tombstones`, or SQLite will not use that index.
DELETE FROM {table}
WHERE key IN (
    SELECT key FROM {table} WHERE size IS NULL AND max(substr(version, -24, 12), printf('%012x', max(expires_at, 0))) < :before
    LIMIT :limit
);

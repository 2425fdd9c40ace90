-- The expression must be that of the index of tombstones.
DELETE FROM {table}
WHERE key IN (
    SELECT key FROM {table} WHERE size IS NULL AND max(substr(version, -24, 12), printf('%012x', max(expires_at, 0))) < :before
    LIMIT :limit
);

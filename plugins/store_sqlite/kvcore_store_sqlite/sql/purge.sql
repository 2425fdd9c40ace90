-- Deletes up to :limit rows, and stops once their total size reaches :bytes.
DELETE FROM {table}
WHERE key IN (
    SELECT key
    FROM (
        SELECT key, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
        FROM (
            SELECT key, octet_length(key) AS bytes FROM {table} WHERE size IS NULL AND version < :before
            UNION ALL
            SELECT key, octet_length(key) + size FROM {table} WHERE expires_at < :before_ms AND size IS NOT NULL
            LIMIT :limit
        )
    )
    WHERE bytes_before < :bytes
);

-- Finds up to :limit rows to purge, and stops once their total size reaches :bytes. Returns their keys, and the record for the log.
SELECT json_group_array(key), json_group_object(key, expired) FILTER (WHERE expired IS NOT NULL)
FROM (
    SELECT key, expired, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
    FROM (
        SELECT key, NULL AS expired, octet_length(key) AS bytes FROM {table} WHERE size IS NULL AND version < :before
        UNION ALL
        SELECT key, version, octet_length(key) + size FROM {table} WHERE expires_at < :before_ms AND size IS NOT NULL
        LIMIT :limit
    )
)
WHERE bytes_before < :bytes;

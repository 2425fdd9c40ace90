-- Finds up to :limit expired values, and stops once their total size reaches :bytes. Returns their keys and versions as
-- a JSON object, which becomes the record in the change log, and their total size. Skips a damaged version, which
-- watchers could not decode.
SELECT json_group_object(key, version), coalesce(sum(bytes), 0)
FROM (
    SELECT key, version, bytes, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
    FROM (
        SELECT key, CAST(version AS TEXT) AS version, octet_length(key) + size AS bytes FROM {table}
        WHERE expires_at <= :now AND size IS NOT NULL AND CAST(version AS TEXT) NOT GLOB '*[^0-9a-f]*'
        LIMIT :limit
    )
)
WHERE bytes_before < :bytes;

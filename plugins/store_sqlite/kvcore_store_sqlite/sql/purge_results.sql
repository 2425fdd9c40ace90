-- Removes up to :limit old results, and stops once their total size reaches :bytes.
DELETE FROM kvcore_results
WHERE rowid IN (
    SELECT id
    FROM (
        SELECT id, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
        FROM (SELECT rowid AS id, length(result) AS bytes FROM kvcore_results WHERE at < :before_ms LIMIT :limit)
    )
    WHERE bytes_before < :bytes
);

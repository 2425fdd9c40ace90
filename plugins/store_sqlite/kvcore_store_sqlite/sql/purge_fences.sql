DELETE FROM kvcore_fences
WHERE version IN (
    SELECT version FROM kvcore_fences WHERE version < :before
    LIMIT :limit
);

DELETE FROM fences
WHERE version IN (
    SELECT version FROM fences WHERE version < :before
    LIMIT :limit
);

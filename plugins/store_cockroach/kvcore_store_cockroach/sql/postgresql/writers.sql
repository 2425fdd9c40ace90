-- Transactions that write keys and read fences. A statement takes both locks before its snapshot, and keeps them until
-- it commits.
SELECT virtualtransaction
FROM pg_locks
WHERE granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (relation = 'kvcore_entries'::regclass AND mode = 'RowExclusiveLock' OR relation = 'kvcore_fences'::regclass)
GROUP BY virtualtransaction
HAVING count(DISTINCT relation) = 2;

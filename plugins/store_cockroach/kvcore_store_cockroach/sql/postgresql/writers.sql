-- Returns the running transactions that write keys. They are recognised by two table locks: for writing kvcore_entries,
-- and for reading kvcore_fences. A write takes both locks before its snapshot and keeps them until it commits. So a
-- write that is not listed here has either ended, or will see everything that is committed now.
SELECT virtualtransaction
FROM pg_locks
WHERE granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (relation = 'kvcore_entries'::regclass AND mode = 'RowExclusiveLock' OR relation = 'kvcore_fences'::regclass)
GROUP BY virtualtransaction
HAVING count(DISTINCT relation) = 2;

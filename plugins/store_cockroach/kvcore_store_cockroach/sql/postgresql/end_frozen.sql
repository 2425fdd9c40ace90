-- Ends the writes of nodes that have frozen between two messages of a pipeline, where the server runs no timeout. Such
-- a session is active, but waits for its client. It cannot be in a commit, and so it rolls back. With `only_blockers`,
-- a session may stay unless another one waits for its locks, because its node may merely have a slow link.
SELECT pg_terminate_backend(pid)
FROM pg_stat_activity
WHERE datname = current_database()
    AND usename = session_user
    AND state = 'active'
    AND wait_event = 'ClientRead'
    AND state_change < clock_timestamp() - interval '1 s'
    AND query !~* '^[[:space:]]*COPY' -- a restore
    AND pid IN (SELECT pid FROM pg_locks WHERE relation = 'kvcore_entries'::regclass AND mode = 'RowExclusiveLock')
    AND (
        NOT %(only_blockers)b::bool
        OR pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock')
    );

-- Ends the writes of nodes that have frozen between two messages of a pipeline, where the server runs no timeout. Such
-- a session is active, but waits for its client. It cannot be in a commit, and so it rolls back.
--
-- The server shows when a session has received its last whole message, but not whether the next is still arriving.
-- While a session has locked keys, its next message is small (see `pipeline`), so one second without it means that the
-- node has stopped. Any other session may be receiving megabytes on a slow link. It gets the 30 s of session.sql.
WITH waiters AS (
    SELECT unnest(pg_blocking_pids(pid)) AS blocker, wait_event <> 'relation' AND usename = session_user AS needs_key
    FROM pg_stat_activity
    WHERE wait_event_type = 'Lock'
)
SELECT pg_terminate_backend(pid)
FROM pg_stat_activity
WHERE datname = current_database()
    AND usename = session_user
    AND state = 'active'
    AND wait_event = 'ClientRead'
    AND query !~* '^[[:space:]]*COPY' -- a restore
    AND pid IN (SELECT pid FROM pg_locks WHERE relation = 'kvcore_entries'::regclass AND mode = 'RowExclusiveLock')
    AND (%(is_fence)b::bool OR pid IN (SELECT blocker FROM waiters)) -- a fence waits for all writers, without a lock
    AND clock_timestamp() - state_change > CASE
        WHEN pid IN (SELECT blocker FROM waiters WHERE needs_key) THEN interval '1 s'
        ELSE interval '30 s'
    END;

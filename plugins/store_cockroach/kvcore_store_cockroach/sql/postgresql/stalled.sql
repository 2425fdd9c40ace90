-- Whether a commit of this user has been waiting for a synchronous standby for a while.
SELECT EXISTS (
    SELECT FROM pg_stat_activity
    WHERE datname = current_database()
        AND usename = session_user
        AND wait_event = 'SyncRep'
        AND coalesce(query_start < clock_timestamp() - interval '400 ms', true)
);

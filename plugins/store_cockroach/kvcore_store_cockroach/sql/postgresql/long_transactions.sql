-- Transactions that lock kvcore's tables for over a second, and others that are open for over a minute.
-- Without the role pg_read_all_stats, the age of another user's transaction is NULL.
SELECT pid, usename::text, application_name, age_s, locked
FROM (
    SELECT
        *,
        date_part('epoch', now() - xact_start) AS age_s,
        (
            SELECT string_agg(DISTINCT relation::regclass::text, ', ')
            FROM pg_locks
            WHERE pg_locks.pid = activity.pid
                AND granted
                AND relation IN ('kvcore_entries'::regclass, 'kvcore_changes'::regclass)
                AND mode NOT IN ('AccessShareLock', 'ShareUpdateExclusiveLock')
        ) AS locked
    FROM pg_stat_activity AS activity
    WHERE datname = current_database() AND usename IS NOT NULL AND application_name <> current_setting('application_name')
) AS open
WHERE age_s > 60 OR locked IS NOT NULL AND coalesce(age_s > 1, true)
ORDER BY locked IS NULL, age_s DESC
LIMIT 5;

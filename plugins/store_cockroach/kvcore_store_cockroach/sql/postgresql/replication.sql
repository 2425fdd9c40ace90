-- Returns the number of standbys if all are asynchronous, and otherwise 0. Logical replication does not count.
SELECT count(*)
FROM pg_stat_replication
WHERE current_setting('synchronous_standby_names') = ''
    AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical');

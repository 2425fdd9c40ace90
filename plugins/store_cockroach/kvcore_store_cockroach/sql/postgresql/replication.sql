-- The number of standbys if commits wait for none of them.
SELECT count(*)
FROM pg_stat_replication
WHERE current_setting('synchronous_standby_names') = ''
    AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical');

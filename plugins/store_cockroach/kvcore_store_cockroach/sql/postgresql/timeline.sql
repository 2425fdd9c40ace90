-- Returns the timeline, which is the first 8 hex digits of the name of the current WAL file. pg_control_checkpoint()
-- has it too, but shows the old timeline for a while after a promotion.
SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8;

-- pg_control_checkpoint() would lag behind a promotion.
SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8;

-- Returns a row for each partition: the two parts of the epoch, the purge horizon, and the id of the last record. The
-- first part of the epoch is the timeline, which changes at a failover. The second is the number of the table's file,
-- which changes when the table is truncated or restored from a dump. It also changes when the table is rewritten, as by
-- VACUUM FULL. The table's oid would not, but all releases in a cluster must compute the same epoch.
SELECT
    -- The timeline, as in timeline.sql.
    (SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8),
    pg_relation_filenode('kvcore_changes')::int8,
    {horizon},
    coalesce(
        (
            SELECT id FROM kvcore_changes
            WHERE id > partition_id << 48 AND id < (partition_id + 1) << 48
            ORDER BY id DESC LIMIT 1
        ),
        0
    )
FROM generate_series(0::int8, 15) AS partition_id
ORDER BY partition_id;

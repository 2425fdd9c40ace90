-- For each partition: two parts of the epoch, the horizon, and the last id. TRUNCATE and restoring a dump change the
-- file node.
SELECT
    -- The timeline. pg_control_checkpoint() would lag behind a promotion.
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

-- As log_watermarks.sql, for servers that forbid the WAL functions, such as Aurora. The server's start time replaces
-- the timeline, so each restart counts as a failover.
SELECT
    (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8,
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

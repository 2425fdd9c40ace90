-- As log_watermarks.sql, for servers that refuse the WAL functions, such as Aurora. There, each restart counts as a failover.
SELECT
    (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8,
    pg_relation_filenode('changes')::int8,
    coalesce((SELECT id FROM changes WHERE id > lane << 48 AND id < (lane + 1) << 48 ORDER BY id DESC LIMIT 1), 0)
FROM generate_series(0::int8, 15) AS lane
ORDER BY lane;

-- For each lane: two parts of the epoch, and the last id. TRUNCATE and restoring a dump change the file node.
SELECT
    current_setting('kvcore.timeline')::int8, -- see session.sql
    pg_relation_filenode('changes')::int8,
    coalesce((SELECT id FROM changes WHERE id > lane << 48 AND id < (lane + 1) << 48 ORDER BY id DESC LIMIT 1), 0)
FROM generate_series(0::int8, 15) AS lane
ORDER BY lane;

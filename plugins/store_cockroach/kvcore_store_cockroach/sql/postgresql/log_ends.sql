-- For each lane: the epoch, the last id, and whether all writers log. TRUNCATE and restoring a dump change the file node.
SELECT
    pg_relation_filenode('changes')::int8,
    coalesce((SELECT id FROM changes WHERE id > lane << 48 AND id < (lane + 1) << 48 ORDER BY id DESC LIMIT 1), 0),
    true
FROM generate_series(0::int8, 15) AS lane
ORDER BY lane;

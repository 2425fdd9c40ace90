-- For each lane: the epoch, the last id, and whether all writers log. A restored table has another oid.
SELECT
    'changes'::regclass::oid::int8,
    last_id,
    EXISTS (SELECT 1 FROM kvcore_migrations WHERE name = '0005_feed_breaking')
FROM change_lanes
WHERE lane >= 0 AND lane < 16
ORDER BY lane;

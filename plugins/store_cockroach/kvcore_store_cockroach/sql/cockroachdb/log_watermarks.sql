-- For each partition: two parts of the epoch, and the last id. There is only one timeline. A restored table has another oid.
SELECT 1::int8, 'changes'::regclass::oid::int8, last_id
FROM change_lanes
WHERE lane >= 0 AND lane < 16
ORDER BY lane;

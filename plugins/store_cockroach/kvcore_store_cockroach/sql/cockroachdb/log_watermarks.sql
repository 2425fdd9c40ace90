-- For each partition: two parts of the epoch, the horizon, and the last id. There is only one timeline. A restored
-- table has another oid.
SELECT 1::int8, 'kvcore_changes'::regclass::oid::int8, {horizon}, last_id
FROM kvcore_partitions
WHERE partition_id >= 0 AND partition_id < 16
ORDER BY partition_id;

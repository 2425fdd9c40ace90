-- Returns a row for each partition: the two parts of the epoch, the purge horizon, and the id of the last record. The
-- first part of the epoch is constant, because CockroachDB has no timelines. The second is the table's oid, which
-- changes when a backup is restored.
SELECT 1::int8, 'kvcore_changes'::regclass::oid::int8, {horizon}, last_id
FROM kvcore_partitions
WHERE partition_id >= 0 AND partition_id < 16
ORDER BY partition_id;

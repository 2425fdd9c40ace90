-- One row for each partition of the change log. A writer takes the next record number from this row, and keeps the row
-- locked until it commits. So the records of a partition commit in the order of their numbers.
CREATE TABLE IF NOT EXISTS kvcore_partitions (
    partition_id INT8 CONSTRAINT kvcore_partitions_pkey PRIMARY KEY,
    last_id INT8 NOT NULL,
    total_changes INT8 NOT NULL DEFAULT 0
);

INSERT INTO kvcore_partitions (partition_id, last_id)
SELECT partition_id, partition_id::int8 << 48
FROM generate_series(0, 15) AS numbers (partition_id)
ON CONFLICT (partition_id) DO NOTHING;

-- Adds the rows of `written` to the change log. This is included in each statement that changes keys, because
-- CockroachDB has no statement-level triggers.
--
-- The UPDATE must select its row by the primary key alone. With any other filter, CockroachDB does not lock the row when
-- it reads it, so two writers of a partition conflict instead of taking turns:
-- https://github.com/cockroachdb/cockroach/pull/45159
-- So an empty batch also updates the row. It adds 0, because readers take a gap in the ids for lost records.
, numbered AS (
    UPDATE kvcore_partitions
    SET last_id = last_id + least(1, (SELECT count(*) FROM written)),
        total_changes = total_changes + (SELECT count(*) FROM written)
    WHERE partition_id = %(partition)b::int8
    RETURNING last_id, total_changes
),
logged AS (
    INSERT INTO kvcore_changes (id, at_us, size_bytes, total_changes, keys, versions)
    SELECT last_id, (extract(epoch FROM clock_timestamp()) * 1000000)::int8, size_bytes, total_changes, keys, versions
    FROM numbered, (
        SELECT count(*) AS key_count, sum(octet_length(key))::int8 AS size_bytes,
            array_agg(key) AS keys, array_agg(version) AS versions
        FROM written
    ) AS batch
    WHERE batch.key_count > 0
    RETURNING id
)

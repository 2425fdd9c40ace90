-- Adds the rows of `written` to the change log. This is included in each statement that changes keys, because
-- CockroachDB has no statement-level triggers.
, numbered AS (
    UPDATE kvcore_partitions
    SET last_id = last_id + 1, total_changes = total_changes + (SELECT count(*) FROM written)
    WHERE partition_id = %(partition)b::int8 AND EXISTS (SELECT 1 FROM written)
    RETURNING last_id, total_changes
),
logged AS (
    INSERT INTO kvcore_changes (id, at_us, size_bytes, total_changes, keys, versions)
    SELECT last_id, (extract(epoch FROM clock_timestamp()) * 1000000)::int8, size_bytes, total_changes, keys, versions
    FROM numbered, (
        SELECT sum(octet_length(key))::int8 AS size_bytes, array_agg(key) AS keys, array_agg(version) AS versions
        FROM written
    ) AS batch
    RETURNING id
)

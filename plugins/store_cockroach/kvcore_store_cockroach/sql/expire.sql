-- Turns entries into tombstones if they have expired by both the node's clock and the server's clock. Returns how many
-- it changed and how many it found. It changes fewer than it found if their size exceeds `max_bytes`.
WITH due AS (
    SELECT key, expires_at_ms, octet_length({whole_key}) + coalesce(octet_length(value), 0) AS size_bytes
    FROM kvcore_entries
    WHERE expires_at_ms >= %(expired_since_ms)b::int8
        AND deleted_at_ms IS NULL
        AND expires_at_ms <= least(%(now_ms)b::int8, (extract(epoch FROM now()) * 1000)::int8)
    ORDER BY expires_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
),
written AS (
    UPDATE kvcore_entries
    SET value = NULL, deleted_at_ms = expires_at_ms
    WHERE key {in} ({array}(
        SELECT key
        FROM (SELECT key, (sum(size_bytes) OVER (ORDER BY expires_at_ms, key))::int8 - size_bytes AS bytes_before FROM due) AS sized
        WHERE bytes_before < %(max_bytes)b::int8
    ))
    RETURNING key, version
) {log}
SELECT (SELECT count(*) FROM written), (SELECT count(*) FROM due);

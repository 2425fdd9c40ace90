-- Removes the oldest tombstones, but only up to the settled purge horizon: see purge.py. Returns a row for each.
DELETE FROM kvcore_entries
WHERE key {in} ({array}(
    SELECT key
    FROM kvcore_entries
    WHERE deleted_at_ms >= %(deleted_since_ms)b::int8 AND deleted_at_ms < %(before_ms)b::int8
    ORDER BY deleted_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
-- If the writer's clock was ahead, a key can have an old expiry but a recent version. Keep that tombstone, so that the
-- horizon does not pass recent writes.
AND right(version, 24) < %(before)b::text
AND right(version, 24) <= least(%(horizon)b::text, {horizon})
RETURNING true;

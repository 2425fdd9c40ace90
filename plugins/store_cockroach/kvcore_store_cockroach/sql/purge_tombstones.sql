-- Removes those of the oldest tombstones that `horizon` covers. Returns a row for each.
DELETE FROM kvcore_entries
WHERE key {in} ({array}(
    SELECT key
    FROM kvcore_entries
    WHERE deleted_at_ms < %(before_ms)b::int8
    ORDER BY deleted_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
AND right(version, 24) < %(before)b::text -- a key can expire before its stamp, if that is from a fast clock
AND right(version, 24) <= least(%(horizon)b::text, {horizon})
RETURNING true;

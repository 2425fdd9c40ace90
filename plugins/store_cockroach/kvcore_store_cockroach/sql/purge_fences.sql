-- Removes the oldest prefix fences, but only up to the settled purge horizon: see purge.py. Returns a row for each.
DELETE FROM kvcore_fences
WHERE version {in} ({array}(
    SELECT version
    FROM kvcore_fences
    WHERE version >= %(deleted_since)b::text AND version < %(before)b::text
    ORDER BY version
    LIMIT %(limit)b::int8
    {skip_locked}
))
AND version <= least(%(horizon)b::text, {horizon})
RETURNING true;

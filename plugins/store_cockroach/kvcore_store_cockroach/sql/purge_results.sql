-- Removes the oldest results. Returns a row for each.
DELETE FROM kvcore_results
WHERE digest {in} ({array}(
    SELECT digest
    FROM kvcore_results
    WHERE at_ms < %(before_ms)b::int8
    ORDER BY at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

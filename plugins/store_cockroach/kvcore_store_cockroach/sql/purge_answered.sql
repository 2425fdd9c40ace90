-- Removes the oldest results. Returns a row for each.
DELETE FROM answered
WHERE request_id {in} ({array}(
    SELECT request_id
    FROM answered
    WHERE at_ms < %(before_ms)b::int8
    ORDER BY at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

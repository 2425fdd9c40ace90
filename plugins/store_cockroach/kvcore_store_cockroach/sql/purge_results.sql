-- Removes results that have expired. Returns a row for each. With clock_timestamp(), it could not use the index.
DELETE FROM kvcore_results
WHERE digest {in} ({array}(
    SELECT digest
    FROM kvcore_results
    WHERE expires_at_ms <= (extract(epoch FROM now()) * 1000)::int8
    ORDER BY expires_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

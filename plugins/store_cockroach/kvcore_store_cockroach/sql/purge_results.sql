-- Removes saved results that have expired, and returns a row for each. It uses now(), because a comparison with
-- clock_timestamp() could not use the index.
DELETE FROM kvcore_results
WHERE digest {in} ({array}(
    SELECT digest
    FROM kvcore_results
    WHERE expires_at_ms >= %(expired_since_ms)b::int8
        AND expires_at_ms <= (extract(epoch FROM now()) * 1000)::int8
    ORDER BY expires_at_ms
    LIMIT %(limit)b::int8
    {skip_locked}
))
RETURNING true;

-- Saves results, in the order of their digests. A concurrent transaction on other keys may have saved a result for the
-- same digest since our snapshot. This statement then violates the primary key, so the whole transaction starts again
-- and finds that result.
INSERT INTO kvcore_results (digest, expires_at_ms, result)
SELECT digest, (extract(epoch FROM clock_timestamp()) * 1000)::int8 + ttl_ms, result
FROM unnest(%(digests)b::bytea[], %(ttls_ms)b::int8[], %(results)b::bytea[]) AS saved (digest, ttl_ms, result)
RETURNING true;

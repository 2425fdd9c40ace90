-- Saves results, in the order of their digests. If a transaction on other keys has saved one of them since the
-- snapshot, this violates the primary key. The whole transaction then starts again, and finds that result.
INSERT INTO kvcore_results (digest, expires_at_ms, result)
SELECT digest, (extract(epoch FROM clock_timestamp()) * 1000)::int8 + ttl_ms, result
FROM unnest(%(digests)b::bytea[], %(ttls_ms)b::int8[], %(results)b::bytea[]) AS saved (digest, ttl_ms, result)
RETURNING true;

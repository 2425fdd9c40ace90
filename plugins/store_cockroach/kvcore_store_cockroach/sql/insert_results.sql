-- Saves results, in the order of their digests. If a transaction on other keys has saved one of them since the
-- snapshot, this violates the primary key. The whole transaction then starts again, and finds that result.
INSERT INTO kvcore_results (digest, at_ms, result)
SELECT digest, %(now_ms)b::int8, result
FROM unnest(%(digests)b::bytea[], %(results)b::bytea[]) AS saved (digest, result)
RETURNING true;

-- Stores results that change nothing, unless the request already has one. Returns the requests whose result was stored.
INSERT INTO answered (request_id, at_ms, outcome)
SELECT *
FROM unnest(%(request_ids)b::bytea[], %(times_ms)b::int8[], %(outcomes)b::text[])
ON CONFLICT (request_id) DO NOTHING
RETURNING request_id;

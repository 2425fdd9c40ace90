-- The time must rise even if the clock is behind. `seen_ms` is the last acceptance that has replaced this server.
UPDATE kvcore_store
SET accepted_at_ms = greatest(
    (extract(epoch FROM clock_timestamp()) * 1000)::int8, accepted_at_ms + 1, %(seen_ms)b::int8 + 1
)
WHERE id = 0
RETURNING accepted_at_ms;

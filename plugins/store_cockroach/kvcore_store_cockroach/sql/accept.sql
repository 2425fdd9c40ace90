-- Records the time of `kvctl store accept`. The new time must be later than every earlier acceptance, even if this
-- server's clock is behind. `seen_ms` is the latest acceptance known, which may be that of another server.
UPDATE kvcore_store
SET accepted_at_ms = greatest(
    (extract(epoch FROM clock_timestamp()) * 1000)::int8, accepted_at_ms + 1, %(seen_ms)b::int8 + 1
)
WHERE id = 0
RETURNING accepted_at_ms;

-- The result of the migrations that both servers share, as documentation. A test compares the two.
CREATE TABLE kvcore_migrations (
    name TEXT PRIMARY KEY,
    applied_at TIMESTAMPTZ NOT NULL DEFAULT now(),
    pinged_at TIMESTAMPTZ -- written by each ping, to check that the database accepts writes
);

-- No secondary index: it would slow down each write.
CREATE TABLE kv (
    key {text} PRIMARY KEY,
    version {text} NOT NULL,
    value BYTEA, -- NULL: a tombstone
    media_type {text} NOT NULL,
    expires_at_ms INT8 -- Unix time in milliseconds
);

-- Answers to conditional writes with an idempotency key. The ids are digests, so they are spread over all ranges.
CREATE TABLE answered (
    request_id BYTEA PRIMARY KEY,
    at_ms INT8 NOT NULL, -- Unix time in the version of the mutation
    outcome TEXT NOT NULL -- JSON: verdict, version, whether the key existed
);

-- The change log: one row for each statement that changed keys.
CREATE TABLE changes (
    id INT8 PRIMARY KEY, -- lane * 2^48 + number
    at_us INT8 NOT NULL, -- Unix time in microseconds
    size_bytes INT8 NOT NULL, -- of the keys
    keys TEXT[] NOT NULL,
    deletions TEXT[] NOT NULL -- for each key, its version if it was deleted
);

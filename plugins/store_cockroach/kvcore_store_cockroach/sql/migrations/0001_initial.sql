-- The tables for both PostgreSQL and CockroachDB. On CockroachDB, each statement runs by itself and may run twice: see
-- schema.py.

CREATE TABLE {if_not_exists} kvcore_migrations (
    name TEXT CONSTRAINT kvcore_migrations_pkey PRIMARY KEY,
    oldest_version TEXT, -- the oldest release of kvcore that may use the schema with this migration
    applied_at TIMESTAMPTZ NOT NULL DEFAULT now(),
    pinged_at TIMESTAMPTZ -- written by each ping, to check that the database accepts writes
);

CREATE TABLE {if_not_exists} kvcore_entries (
    key {text} CONSTRAINT kvcore_entries_pkey PRIMARY KEY,
    version {text} NOT NULL,
    value BYTEA, -- NULL: a tombstone
    media_type {text} NOT NULL,
    expires_at_ms INT8, -- Unix time in milliseconds
    deleted_at_ms INT8 -- tombstones only: when the key was deleted or expired
    {long_key_definition}
);

-- The index for listings. No index uses `value` or `version`, so PostgreSQL can overwrite a key without changing any
-- index.
CREATE INDEX {if_not_exists} kvcore_entries_live ON kvcore_entries ({live_key})
WHERE {is_live};

-- The indexes in which the purge finds expired values and old tombstones.
CREATE INDEX {if_not_exists} kvcore_entries_expiring ON kvcore_entries (expires_at_ms)
WHERE expires_at_ms IS NOT NULL AND deleted_at_ms IS NULL;

CREATE INDEX {if_not_exists} kvcore_entries_deleted ON kvcore_entries (deleted_at_ms)
WHERE deleted_at_ms IS NOT NULL;

-- The results of requests with an idempotency key.
CREATE TABLE {if_not_exists} kvcore_results (
    digest BYTEA CONSTRAINT kvcore_results_pkey PRIMARY KEY,
    expires_at_ms INT8 NOT NULL, -- Unix time in milliseconds, by the clock of the database
    result BYTEA NOT NULL
);

CREATE INDEX {if_not_exists} kvcore_results_expiring ON kvcore_results (expires_at_ms);

-- The change log: one row for each statement that changed keys.
CREATE TABLE {if_not_exists} kvcore_changes (
    id INT8 CONSTRAINT kvcore_changes_pkey PRIMARY KEY, -- partition * 2^48 + number
    at_us INT8 NOT NULL, -- Unix time in microseconds
    size_bytes INT8 NOT NULL, -- the total size of the keys
    total_changes INT8 NOT NULL, -- the number of keys in this row and all earlier ones of its partition
    keys TEXT[] NOT NULL,
    versions TEXT[] NOT NULL -- the new version of each key
);

-- The prefix fences: one row for each recent deletion by prefix. A fence keeps older queued writes from creating keys
-- under its prefix.
CREATE TABLE {if_not_exists} kvcore_fences (
    version {text} CONSTRAINT kvcore_fences_pkey PRIMARY KEY,
    prefix {text} NOT NULL
);

-- The state of the whole store, in a single row with the id 0.
CREATE TABLE {if_not_exists} kvcore_store (
    id INT8 CONSTRAINT kvcore_store_pkey PRIMARY KEY,
    horizon {text} NOT NULL, -- the purge horizon: no removed tombstone or fence had a higher timestamp
    seed TEXT NOT NULL, -- a random value from which the store's id is derived
    accepted_at_ms INT8 NOT NULL DEFAULT 0, -- the time of the last `kvctl store accept`, in Unix milliseconds
    replaced_by {text} NOT NULL DEFAULT '' -- in a former primary: the identity of the server that has replaced it
);

INSERT INTO kvcore_store (id, horizon, seed)
VALUES (0, '000000000000000000000000', gen_random_uuid()::text)
ON CONFLICT (id) DO NOTHING;

-- The last report of each node and worker, for the cluster view.
CREATE TABLE {if_not_exists} kvcore_reports (
    process_id {text} CONSTRAINT kvcore_reports_pkey PRIMARY KEY,
    at_ms INT8 NOT NULL, -- Unix time in milliseconds, by the clock of the database
    report BYTEA NOT NULL
);

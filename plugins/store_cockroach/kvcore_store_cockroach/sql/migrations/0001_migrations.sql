CREATE TABLE {if_not_exists} kvcore_migrations (
    name TEXT PRIMARY KEY,
    applied_at TIMESTAMPTZ NOT NULL DEFAULT now(),
    pinged_at TIMESTAMPTZ -- written by each ping, to check that the database accepts writes
);

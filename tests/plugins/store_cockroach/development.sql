-- The essential parts of a database of the last development version without checksums.
CREATE TABLE kvcore_migrations (
    name TEXT PRIMARY KEY,
    applied_at TIMESTAMPTZ NOT NULL DEFAULT now(),
    pinged_at TIMESTAMPTZ
);
CREATE TABLE kv (
    key TEXT PRIMARY KEY,
    version TEXT NOT NULL,
    value BYTEA,
    media_type TEXT NOT NULL,
    expires_at_ms INT8,
    deleted_at_ms INT8
);
CREATE TABLE kvcore_fences (version TEXT PRIMARY KEY, prefix TEXT NOT NULL);
CREATE TABLE kvcore_reports (process_id TEXT PRIMARY KEY, at_ms INT8 NOT NULL, report BYTEA NOT NULL);
INSERT INTO kvcore_migrations (name) VALUES ('0001_migrations'), ('0002_kv'), ('0013_fences'), ('0019_reports');
INSERT INTO kv VALUES ('key', '000000000000000000000001', 'value', 'text/plain');

-- "kvcr": tells `file`, and this plugin, whose database this is.
PRAGMA application_id = 1802920818;

-- The migrations that have made this database.
CREATE TABLE kvcore_migrations (
    number INTEGER PRIMARY KEY,
    checksum TEXT NOT NULL,
    oldest_version TEXT -- the oldest release of kvcore that may use the database with this migration
) STRICT;

-- key: in byte order of UTF-8.
-- expires_at: Unix time in milliseconds.
-- size: of the value, in bytes. NULL: a tombstone.
-- large_id: the row of `kvcore_large_values` that has the value. NULL: it is here.
-- is_tombstone: whether `size` is NULL, for the index of listings.
CREATE TABLE kvcore_entries (
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY,
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER,
    size INTEGER,
    large_id INTEGER,
    is_tombstone INTEGER NOT NULL DEFAULT 0,
    value BLOB
) STRICT, WITHOUT ROWID;

-- The same for keys of more than 400 bytes.
CREATE TABLE kvcore_long_entries (
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY,
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER,
    size INTEGER,
    large_id INTEGER,
    is_tombstone INTEGER NOT NULL DEFAULT 0,
    value BLOB
) STRICT, WITHOUT ROWID;

-- Values of more than 256 bytes.
CREATE TABLE kvcore_large_values (
    id INTEGER PRIMARY KEY,
    value BLOB NOT NULL
) STRICT;

-- What a purge looks for. The time of a tombstone is that of the last part of its version, or its expiry.
CREATE INDEX kvcore_entries_tombstones ON kvcore_entries
    (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kvcore_entries_expiring ON kvcore_entries
    (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;
CREATE INDEX kvcore_long_entries_tombstones ON kvcore_long_entries
    (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kvcore_long_entries_expiring ON kvcore_long_entries
    (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;

-- What a listing reads. SQLite writes an index whenever a statement sets one of its columns, even to the same value. So
-- a condition on `size` would double the pages that an overwrite writes.
CREATE INDEX kvcore_entries_live ON kvcore_entries (key) WHERE NOT is_tombstone;
CREATE INDEX kvcore_long_entries_live ON kvcore_long_entries (key) WHERE NOT is_tombstone;

-- These set `is_tombstone` only when it changes. `key = key` removes and inserts the row, which frees the space of a
-- deleted value: SQLite merges nearly empty pages when a row is removed, but not when it shrinks.
CREATE TRIGGER kvcore_entries_toggled AFTER UPDATE OF size ON kvcore_entries
WHEN new.is_tombstone <> (new.size IS NULL)
BEGIN UPDATE kvcore_entries SET key = key, is_tombstone = size IS NULL WHERE key = new.key; END;
CREATE TRIGGER kvcore_long_entries_toggled AFTER UPDATE OF size ON kvcore_long_entries
WHEN new.is_tombstone <> (new.size IS NULL)
BEGIN UPDATE kvcore_long_entries SET key = key, is_tombstone = size IS NULL WHERE key = new.key; END;

-- A large value is deleted with its row.
CREATE TRIGGER kvcore_entries_replaced AFTER UPDATE OF large_id ON kvcore_entries WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM kvcore_large_values WHERE id = old.large_id; END;
CREATE TRIGGER kvcore_entries_removed AFTER DELETE ON kvcore_entries WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM kvcore_large_values WHERE id = old.large_id; END;
CREATE TRIGGER kvcore_long_entries_replaced AFTER UPDATE OF large_id ON kvcore_long_entries WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM kvcore_large_values WHERE id = old.large_id; END;
CREATE TRIGGER kvcore_long_entries_removed AFTER DELETE ON kvcore_long_entries WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM kvcore_large_values WHERE id = old.large_id; END;

-- The saved results of requests with an idempotency key. The table has row ids, so that new rows fill its pages in
-- order. `expires_at` is Unix time in milliseconds.
CREATE TABLE kvcore_results (
    digest BLOB NOT NULL,
    expires_at INTEGER NOT NULL,
    result BLOB NOT NULL
) STRICT;

CREATE UNIQUE INDEX kvcore_results_by_digest ON kvcore_results (digest);
CREATE INDEX kvcore_results_by_time ON kvcore_results (expires_at);

-- The change log: one row for each transaction that changed keys. `at` is Unix time in microseconds. `record` is JSON:
-- the keys and their versions. `total_changes` counts the keys of this row and all earlier ones.
CREATE TABLE kvcore_changes (
    number INTEGER PRIMARY KEY,
    at INTEGER NOT NULL,
    total_changes INTEGER NOT NULL,
    record BLOB NOT NULL
) STRICT;

-- One row.
-- epoch: a random number. A restore replaces it, so that older cursors expire.
-- horizon: the highest stamp of all tombstones and fences that were removed.
-- token: a random number that never changes. It is a part of the store's id.
CREATE TABLE kvcore_store (epoch INTEGER NOT NULL, horizon TEXT NOT NULL, token INTEGER NOT NULL) STRICT;
INSERT INTO kvcore_store VALUES (random(), '000000000000000000000000', random());

-- Deleted prefixes. They stop older writes that were still queued.
CREATE TABLE kvcore_fences (
    version TEXT NOT NULL,
    prefix TEXT NOT NULL
) STRICT;

CREATE UNIQUE INDEX kvcore_fences_by_version ON kvcore_fences (version);
CREATE INDEX kvcore_fences_by_prefix ON kvcore_fences (prefix, version);

-- The horizon covers every row that is removed.
CREATE TRIGGER kvcore_entries_forgotten AFTER DELETE ON kvcore_entries
BEGIN UPDATE kvcore_store SET horizon = substr(old.version, -24) WHERE horizon < substr(old.version, -24); END;
CREATE TRIGGER kvcore_long_entries_forgotten AFTER DELETE ON kvcore_long_entries
BEGIN UPDATE kvcore_store SET horizon = substr(old.version, -24) WHERE horizon < substr(old.version, -24); END;
CREATE TRIGGER kvcore_fences_forgotten AFTER DELETE ON kvcore_fences
BEGIN UPDATE kvcore_store SET horizon = old.version WHERE horizon < old.version; END;

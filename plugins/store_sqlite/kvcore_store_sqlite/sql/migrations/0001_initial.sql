-- The bytes "kvcr". They tell this plugin, and tools such as `file`, that the database belongs to kvcore.
PRAGMA application_id = 1802920818;

-- The migrations that have been applied to this database.
CREATE TABLE kvcore_migrations (
    number INTEGER PRIMARY KEY,
    oldest_version TEXT -- the oldest release of kvcore that may use the database with this migration
) STRICT;

-- One row for each key of up to 400 bytes. rows.py explains why long keys and external values have their own tables.
-- key: sorts by its bytes in UTF-8.
-- expires_at: Unix time in milliseconds.
-- size: the size of the value in bytes, or NULL for a tombstone.
-- external_id: the row of `kvcore_external_values` that has the value, or NULL if the value is in the column `value`.
-- is_tombstone: whether `size` is NULL. The index for listings needs this as a separate column: see below.
-- checksum, value_checksum: see checksums.py. `value_checksum` is NULL for a tombstone.
CREATE TABLE kvcore_entries (
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY,
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER,
    size INTEGER,
    external_id INTEGER,
    is_tombstone INTEGER NOT NULL DEFAULT 0,
    checksum INTEGER NOT NULL,
    value_checksum INTEGER,
    value BLOB
) STRICT, WITHOUT ROWID;

-- The same table for keys of more than 400 bytes.
CREATE TABLE kvcore_long_entries (
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY,
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER,
    size INTEGER,
    external_id INTEGER,
    is_tombstone INTEGER NOT NULL DEFAULT 0,
    checksum INTEGER NOT NULL,
    value_checksum INTEGER,
    value BLOB
) STRICT, WITHOUT ROWID;

-- Values of more than 256 bytes.
CREATE TABLE kvcore_external_values (
    id INTEGER PRIMARY KEY,
    value BLOB NOT NULL
) STRICT;

-- The indexes in which the purge finds old tombstones and expired values. The time of a tombstone is the time in the
-- last timestamp of its version, or its expiry if that is later, in 12 hex digits.
CREATE INDEX kvcore_entries_tombstones ON kvcore_entries
    (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kvcore_entries_expiring ON kvcore_entries
    (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;
CREATE INDEX kvcore_long_entries_tombstones ON kvcore_long_entries
    (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kvcore_long_entries_expiring ON kvcore_long_entries
    (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;

-- The indexes for listings, which leave out tombstones. Their condition uses `is_tombstone` instead of `size`, because
-- SQLite rewrites an index entry whenever a statement sets a column that the index uses, even to the same value. Every
-- overwrite sets `size`, and would then write twice as many pages. With `= 0` instead of NOT, SQLite can read such an
-- index without its table, which listing.py needs to compare the two.
CREATE INDEX kvcore_entries_live ON kvcore_entries (key) WHERE is_tombstone = 0;
CREATE INDEX kvcore_long_entries_live ON kvcore_long_entries (key) WHERE is_tombstone = 0;

-- These triggers set `is_tombstone`, and only when it changes. Setting `key = key` makes SQLite remove the row and
-- insert it again, which frees the space of a deleted value: SQLite merges nearly empty pages when a row is removed,
-- but not when a row shrinks.
CREATE TRIGGER kvcore_entries_toggled AFTER UPDATE OF size ON kvcore_entries
WHEN new.is_tombstone <> (new.size IS NULL)
BEGIN UPDATE kvcore_entries SET key = key, is_tombstone = size IS NULL WHERE key = new.key; END;
CREATE TRIGGER kvcore_long_entries_toggled AFTER UPDATE OF size ON kvcore_long_entries
WHEN new.is_tombstone <> (new.size IS NULL)
BEGIN UPDATE kvcore_long_entries SET key = key, is_tombstone = size IS NULL WHERE key = new.key; END;

-- An external value is deleted when its entry is replaced or removed.
CREATE TRIGGER kvcore_entries_replaced AFTER UPDATE OF external_id ON kvcore_entries WHEN old.external_id IS NOT NULL
BEGIN DELETE FROM kvcore_external_values WHERE id = old.external_id; END;
CREATE TRIGGER kvcore_entries_removed AFTER DELETE ON kvcore_entries WHEN old.external_id IS NOT NULL
BEGIN DELETE FROM kvcore_external_values WHERE id = old.external_id; END;
CREATE TRIGGER kvcore_long_entries_replaced AFTER UPDATE OF external_id ON kvcore_long_entries WHEN old.external_id IS NOT NULL
BEGIN DELETE FROM kvcore_external_values WHERE id = old.external_id; END;
CREATE TRIGGER kvcore_long_entries_removed AFTER DELETE ON kvcore_long_entries WHEN old.external_id IS NOT NULL
BEGIN DELETE FROM kvcore_external_values WHERE id = old.external_id; END;

-- The saved results of requests with an idempotency key. The primary key is the row id, not the random digest, so that
-- new rows are appended and fill their pages. `expires_at` is Unix time in milliseconds.
CREATE TABLE kvcore_results (
    digest BLOB NOT NULL,
    expires_at INTEGER NOT NULL,
    checksum INTEGER NOT NULL, -- the CRC-32 of `result`
    result BLOB NOT NULL
) STRICT;

CREATE UNIQUE INDEX kvcore_results_by_digest ON kvcore_results (digest);
CREATE INDEX kvcore_results_by_time ON kvcore_results (expires_at);

-- The change log: one row for each transaction that changed keys. `at` is Unix time in microseconds. `record` is JSON:
-- the keys and their versions. `total_changes` counts the keys of this row and all earlier rows.
CREATE TABLE kvcore_changes (
    number INTEGER PRIMARY KEY,
    at INTEGER NOT NULL,
    total_changes INTEGER NOT NULL,
    checksum INTEGER NOT NULL, -- the CRC-32 of `record`
    record BLOB NOT NULL
) STRICT;

-- The state of the whole store, in a single row.
-- epoch: a random number. Restoring a backup replaces it, so that older cursors of the change log expire.
-- horizon: the purge horizon, which is the highest timestamp of all tombstones and fences that were removed.
-- seed: a random number that never changes. The store's id is derived from it.
-- backup_series: changes when the database has lost writes, so that its backups get other names. See backups.py.
-- restored_at: when the database was last restored, in Unix seconds.
-- repaired_series: the ids that its backups had before each repair, separated by spaces.
CREATE TABLE kvcore_store (
    epoch INTEGER NOT NULL,
    horizon TEXT NOT NULL,
    seed INTEGER NOT NULL,
    backup_series INTEGER NOT NULL,
    restored_at INTEGER NOT NULL,
    repaired_series TEXT NOT NULL
) STRICT;
INSERT INTO kvcore_store VALUES (random(), '000000000000000000000000', random(), 0, 0, '');

-- The prefix fences: one row for each recent deletion by prefix. They stop older writes that were still queued.
CREATE TABLE kvcore_fences (
    version TEXT NOT NULL,
    prefix TEXT NOT NULL
) STRICT;

CREATE UNIQUE INDEX kvcore_fences_by_version ON kvcore_fences (version);
CREATE INDEX kvcore_fences_by_prefix ON kvcore_fences (prefix, version);

-- Removing a tombstone or a fence raises the purge horizon to its version, in the same transaction. A version that
-- is not hexadecimal is damaged, and must not become the horizon, because every write is compared with the horizon.
CREATE TRIGGER kvcore_entries_forgotten AFTER DELETE ON kvcore_entries WHEN old.version NOT GLOB '*[^0-9a-f]*'
BEGIN UPDATE kvcore_store SET horizon = substr(old.version, -24) WHERE horizon < substr(old.version, -24); END;
CREATE TRIGGER kvcore_long_entries_forgotten AFTER DELETE ON kvcore_long_entries WHEN old.version NOT GLOB '*[^0-9a-f]*'
BEGIN UPDATE kvcore_store SET horizon = substr(old.version, -24) WHERE horizon < substr(old.version, -24); END;
CREATE TRIGGER kvcore_fences_forgotten AFTER DELETE ON kvcore_fences WHEN old.version NOT GLOB '*[^0-9a-f]*'
BEGIN UPDATE kvcore_store SET horizon = old.version WHERE horizon < old.version; END;

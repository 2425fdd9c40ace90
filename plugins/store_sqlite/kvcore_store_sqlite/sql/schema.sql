-- The result of all migrations, as documentation. A test compares the two.
CREATE TABLE kv (
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY, -- in byte order of UTF-8
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER, -- Unix time in milliseconds
    size INTEGER, -- of the value, in bytes; NULL: a tombstone
    large_id INTEGER, -- the row of `large_values` that has the value; NULL: it is here
    value BLOB
) STRICT, WITHOUT ROWID;

CREATE TABLE kv_long ( -- keys of more than 400 bytes
    key TEXT NOT NULL PRIMARY KEY COLLATE BINARY,
    version TEXT NOT NULL,
    media_type TEXT NOT NULL,
    expires_at INTEGER,
    size INTEGER,
    large_id INTEGER,
    value BLOB
) STRICT, WITHOUT ROWID;

CREATE TABLE large_values ( -- values of more than 256 bytes
    id INTEGER PRIMARY KEY,
    value BLOB NOT NULL
) STRICT;

-- What a purge looks for. The time of a tombstone is that of the last part of its version, or its expiry.
CREATE INDEX kv_tombstones ON kv (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kv_expiring ON kv (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;
CREATE INDEX kv_long_tombstones ON kv_long (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kv_long_expiring ON kv_long (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;

-- A large value is deleted with its row.
CREATE TRIGGER kv_replaced AFTER UPDATE ON kv WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM large_values WHERE id = old.large_id; END;
CREATE TRIGGER kv_removed AFTER DELETE ON kv WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM large_values WHERE id = old.large_id; END;
CREATE TRIGGER kv_long_replaced AFTER UPDATE ON kv_long WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM large_values WHERE id = old.large_id; END;
CREATE TRIGGER kv_long_removed AFTER DELETE ON kv_long WHEN old.large_id IS NOT NULL
BEGIN DELETE FROM large_values WHERE id = old.large_id; END;

CREATE TABLE answered (
    request_id BLOB NOT NULL PRIMARY KEY,
    at INTEGER NOT NULL, -- Unix time in milliseconds of the version of the mutation that it was given to
    outcome TEXT NOT NULL -- JSON: verdict, version, whether the key existed
) STRICT, WITHOUT ROWID;

CREATE INDEX answered_by_time ON answered (at);

-- The change log: one row for each transaction that changed keys.
CREATE TABLE changes (
    number INTEGER PRIMARY KEY,
    at INTEGER NOT NULL, -- Unix time in microseconds
    record BLOB NOT NULL -- JSON: the keys and their versions
) STRICT;

-- One random number. A restore replaces it, so that older cursors expire.
CREATE TABLE change_epoch (epoch INTEGER NOT NULL) STRICT;

-- Deleted prefixes. They stop older writes that were still queued.
CREATE TABLE fences (
    version TEXT NOT NULL PRIMARY KEY,
    prefix TEXT NOT NULL
) STRICT;

CREATE INDEX fences_by_prefix ON fences (prefix, version);

-- The saved results of transactions. The table has row ids, so that a search does not read large results.
CREATE TABLE transaction_results (
    digest BLOB NOT NULL PRIMARY KEY,
    at INTEGER NOT NULL, -- Unix time in milliseconds of the commit
    result BLOB NOT NULL
) STRICT;

CREATE INDEX transaction_results_by_time ON transaction_results (at);

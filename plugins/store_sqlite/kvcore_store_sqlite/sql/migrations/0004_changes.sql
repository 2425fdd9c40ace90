-- The change log: one row for each transaction that changed keys.
CREATE TABLE changes (
    number INTEGER PRIMARY KEY,
    at INTEGER NOT NULL, -- Unix time in microseconds
    record BLOB NOT NULL -- JSON: the keys, each with its version if it was deleted
) STRICT;

-- One random number. A restore replaces it, so that older cursors expire.
CREATE TABLE change_epoch (epoch INTEGER NOT NULL) STRICT;
INSERT INTO change_epoch VALUES (random());

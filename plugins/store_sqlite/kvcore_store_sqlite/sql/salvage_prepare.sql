-- The notes of salvage.py, which may be too large for memory: the names in the old index for listings, and where the
-- old file has its external values.
CREATE TEMP TABLE listed (key TEXT PRIMARY KEY) WITHOUT ROWID;
CREATE TEMP TABLE external_positions (id INTEGER, position INTEGER, UNIQUE (id, position) ON CONFLICT IGNORE);
CREATE TEMP VIEW saved AS SELECT key, size FROM kvcore_entries UNION ALL SELECT key, size FROM kvcore_long_entries;

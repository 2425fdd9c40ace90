-- SQLite merges nearly empty pages when a row is removed, but not when it shrinks. Setting the key removes and inserts
-- the row.
UPDATE {table}
SET key = key
WHERE key IN (SELECT value FROM carray(:keys));

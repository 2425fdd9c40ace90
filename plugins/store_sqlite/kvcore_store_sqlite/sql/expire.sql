-- Turns entries into tombstones. They keep their expiry, from which the retention counts.
UPDATE {table}
SET value = NULL, size = NULL, large_id = NULL
WHERE key IN (SELECT record.key FROM json_each(:record) AS record);

-- Turns expired entries into tombstones. They keep their expiry, because a tombstone's age is counted from that time.
UPDATE {table}
SET value = NULL, size = NULL, external_id = NULL, value_checksum = NULL
WHERE key IN (SELECT record.key FROM json_each(:record) AS record);

SELECT checksum, CAST(record AS BLOB)
FROM kvcore_changes
WHERE number = ?1;

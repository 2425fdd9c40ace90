SELECT rowid, CAST(digest AS BLOB), checksum, CAST(result AS BLOB)
FROM kvcore_results
WHERE rowid > :after
ORDER BY rowid
LIMIT :limit;

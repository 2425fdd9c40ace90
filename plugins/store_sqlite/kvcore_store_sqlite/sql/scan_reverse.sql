-- As scan.sql, in descending order.
SELECT CAST(key AS BLOB), CAST(size AS INTEGER), {metadata}
FROM (
    SELECT key, size, version, media_type, expires_at, checksum
    FROM kvcore_entries INDEXED BY kvcore_entries_live
    WHERE NOT is_tombstone AND key >= :start AND key < :stop
    UNION ALL
    SELECT key, size, version, media_type, expires_at, checksum
    FROM kvcore_long_entries INDEXED BY kvcore_long_entries_live
    WHERE NOT is_tombstone AND key >= :start AND key < :stop
    ORDER BY key DESC
    LIMIT :limit
);

-- As scan.sql, in descending order.
SELECT key, version, size, media_type, expires_at FROM kvcore_entries WHERE key >= :start AND key < :stop
UNION ALL
SELECT key, version, size, media_type, expires_at FROM kvcore_long_entries WHERE key >= :start AND key < :stop
ORDER BY key DESC
LIMIT :limit;

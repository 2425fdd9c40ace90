-- As scan.sql, in descending order.
SELECT
    CAST(name AS BLOB), CAST(size AS INTEGER), CAST(checksum AS INTEGER),
    CAST(concat_ws(char(0), name, version, media_type, coalesce(CAST(expires_at AS INTEGER), 'None')) AS BLOB)
FROM (SELECT key AS name FROM {table} INDEXED BY {table}_live WHERE is_tombstone = 0 AND key < :stop)
LEFT JOIN {table} ON key = iif(name >= :start, name, NULL)
ORDER BY name DESC;

-- Walks the index of the keys that have a value, from :start on, and adds the row of each key before :stop. The caller
-- ends the walk, and skips expired keys. listing.py explains why. The last column is for `checksums.decode_metadata`.
SELECT
    CAST(name AS BLOB), CAST(size AS INTEGER), CAST(checksum AS INTEGER),
    CAST(concat_ws(char(0), name, version, media_type, coalesce(CAST(expires_at AS INTEGER), 'None')) AS BLOB)
FROM (SELECT key AS name FROM {table} INDEXED BY {table}_live WHERE is_tombstone = 0 AND key >= :start)
LEFT JOIN {table} ON key = iif(name < :stop, name, NULL)
ORDER BY name;

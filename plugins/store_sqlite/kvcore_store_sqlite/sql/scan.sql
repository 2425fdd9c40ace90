-- Lists the next keys, including expired keys and tombstones (which have no size). Filtering them here would make the
-- scan unbounded.
SELECT key, version, size, media_type, expires_at FROM kvcore_entries WHERE key >= :start AND key < :stop
UNION ALL
SELECT key, version, size, media_type, expires_at FROM kvcore_long_entries WHERE key >= :start AND key < :stop
ORDER BY key
LIMIT :limit;

-- The purge horizon and the fences have no checksum. A flipped bit can move such a version into the future, where it
-- stops new writes. So find the versions that are more than a day ahead of both the clock and the last write.
SELECT name
FROM (
    SELECT 'purge horizon' AS name, (SELECT horizon FROM kvcore_store) AS version
    UNION ALL
    SELECT 'prefix fence', version FROM kvcore_fences
)
WHERE version IS NULL OR version GLOB '*[^0-9a-f]*' OR version > printf(
    '%012x', 86400000 + max(1000 * unixepoch(), (SELECT coalesce(max(at), 0) / 1000 FROM kvcore_changes))
);

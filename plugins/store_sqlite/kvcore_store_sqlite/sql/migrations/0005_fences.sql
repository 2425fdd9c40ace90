-- Older records have no versions for puts.
DELETE FROM changes;
UPDATE change_epoch SET epoch = random();

DROP INDEX kv_tombstones;
DROP INDEX kv_expiring;
DROP INDEX kv_long_tombstones;
DROP INDEX kv_long_expiring;

-- What a purge looks for. The time of a tombstone is that of the last part of its version, or its expiry.
CREATE INDEX kv_tombstones ON kv (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kv_expiring ON kv (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;
CREATE INDEX kv_long_tombstones ON kv_long (max(substr(version, -24, 12), printf('%012x', max(expires_at, 0)))) WHERE size IS NULL;
CREATE INDEX kv_long_expiring ON kv_long (expires_at) WHERE expires_at IS NOT NULL AND size IS NOT NULL;

-- Deleted prefixes. They stop older writes that were still queued.
CREATE TABLE fences (
    version TEXT NOT NULL PRIMARY KEY,
    prefix TEXT NOT NULL
) STRICT;

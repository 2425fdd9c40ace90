-- The triggers must not log all tombstones in one huge record. This runs as one transaction.
ALTER TABLE kv DISABLE TRIGGER USER;
UPDATE kv
SET deleted_at_ms = ('x' || left(version, 12))::bit(48)::int8
WHERE value IS NULL AND deleted_at_ms IS NULL;
ALTER TABLE kv ENABLE TRIGGER USER;

-- The old trigger must not log all tombstones in one huge record. Migration 0016 replaces it in the same transaction.
DO $$
BEGIN
    IF EXISTS (SELECT FROM kvcore_migrations WHERE name = '0006_triggers') THEN
        DROP TRIGGER IF EXISTS log_updates ON kv;
    END IF;
END
$$;
UPDATE kv
SET deleted_at_ms = ('x' || left(version, 12))::bit(48)::int8
WHERE value IS NULL AND deleted_at_ms IS NULL;

-- All versions had one timestamp until now.
UPDATE kv
SET deleted_at_ms = ('x' || left(version, 12))::bit(48)::int8
WHERE value IS NULL AND deleted_at_ms IS NULL;

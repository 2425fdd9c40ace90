CREATE INDEX {if_not_exists} kv_expiring ON kv (expires_at_ms) WHERE expires_at_ms IS NOT NULL AND deleted_at_ms IS NULL;

CREATE INDEX {if_not_exists} kv_deleted ON kv (deleted_at_ms) WHERE deleted_at_ms IS NOT NULL;

-- Otherwise writes are not logged while session_replication_role is "replica".
ALTER TABLE kv ENABLE ALWAYS TRIGGER log_inserts, ENABLE ALWAYS TRIGGER log_updates, ENABLE ALWAYS TRIGGER log_deletes;

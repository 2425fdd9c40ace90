-- The end of this file's name makes earlier versions of kvcore refuse the database.
ALTER TABLE kv ADD COLUMN IF NOT EXISTS deleted_at_ms INT8;

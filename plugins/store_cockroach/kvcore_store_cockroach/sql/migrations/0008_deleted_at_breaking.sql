-- The end of this file's name makes earlier versions of kvcore refuse the database.
ALTER TABLE kv ADD COLUMN {if_not_exists} deleted_at_ms INT8;

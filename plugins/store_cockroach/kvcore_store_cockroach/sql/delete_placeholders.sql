-- Removes the placeholders of lock_keys.sql for keys that the transaction has not written.
DELETE FROM kvcore_entries
WHERE key = ANY (%(keys)b::text[]) AND version = ''
RETURNING true;

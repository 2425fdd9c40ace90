-- Tests that the server takes writes. Returns its version, its dangers, and the time of the last `kvctl store accept`.
UPDATE kvcore_migrations
SET pinged_at = clock_timestamp()
WHERE name = '0001_initial'
RETURNING version(), {dangers}, (SELECT accepted_at_ms FROM kvcore_store WHERE id = 0);

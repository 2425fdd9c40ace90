-- The schemas in which this user has created the tables of kvcore.
SELECT schemaname::text
FROM pg_catalog.pg_tables
WHERE tablename = 'kvcore_migrations' AND tableowner = current_user;

SELECT
    version(),
    current_database(),
    (SELECT count(*) FROM pg_catalog.pg_database WHERE datname = current_database()),
    current_setting('server_encoding'),
    pg_backend_pid(),
    current_schemas(false)::text[],
    ARRAY(SELECT schemaname::text FROM pg_catalog.pg_tables WHERE tablename = 'kvcore_migrations');

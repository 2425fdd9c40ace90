SELECT has_schema_privilege(oid, 'USAGE')
FROM pg_catalog.pg_namespace
WHERE nspname::text = %(schema)b::text;

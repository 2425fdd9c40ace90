-- Lists the tables and functions of kvcore on which everybody, or the role of a public API, has a privilege: see
-- public_grants.py. The grantee 0 is PUBLIC. A function without a list of privileges is open to PUBLIC.
SELECT DISTINCT own.kind, own.name::text, coalesce(grantee.rolname::text, 'public')
FROM (
    SELECT 'TABLE', relname, relnamespace, relowner, relacl
    FROM pg_catalog.pg_class
    WHERE relname = ANY (%(names)b::text[]::name[])
    UNION ALL
    SELECT 'TABLE', relname, relnamespace, relowner, attacl
    FROM pg_catalog.pg_class JOIN pg_catalog.pg_attribute ON attrelid = pg_class.oid
    WHERE relname = ANY (%(names)b::text[]::name[]) AND NOT attisdropped
    UNION ALL
    SELECT 'FUNCTION', proname, pronamespace, proowner, coalesce(proacl, acldefault('f', proowner))
    FROM pg_catalog.pg_proc
    WHERE proname = 'kvcore_log_changes'
) AS own (kind, name, schema_id, owner_id, privileges)
JOIN pg_catalog.pg_namespace ON pg_namespace.oid = own.schema_id
CROSS JOIN aclexplode(own.privileges) AS granted
LEFT JOIN pg_catalog.pg_roles AS grantee ON grantee.oid = granted.grantee
WHERE nspname::text = %(schema)b::text
    AND granted.grantee <> own.owner_id
    AND coalesce(grantee.rolname::text, 'public') = ANY (%(roles)b::text[])
ORDER BY 1, 2, 3;

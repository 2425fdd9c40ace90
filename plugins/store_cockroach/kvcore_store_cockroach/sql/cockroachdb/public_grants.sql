-- Lists the tables of kvcore on which everybody, or the role of a public API, has a privilege: see public_grants.py.
-- On CockroachDB, kvcore creates no function.
SELECT DISTINCT 'TABLE', table_name::text, lower(grantee::text)
FROM information_schema.table_privileges
WHERE table_schema::text = %(schema)b::text
    AND table_name::text = ANY (%(names)b::text[])
    AND lower(grantee::text) = ANY (%(roles)b::text[])
    AND grantee::text <> current_user::text
ORDER BY 2, 3;

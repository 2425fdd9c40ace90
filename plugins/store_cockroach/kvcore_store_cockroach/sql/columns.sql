-- The columns of the relations with these names. A schema without any has one row of NULLs, and a missing schema has no
-- row.
SELECT relname::text, array_agg(attname::text)
FROM pg_catalog.pg_namespace AS space
LEFT JOIN pg_catalog.pg_class AS relation ON relnamespace = space.oid AND relname::text = ANY (%(names)b::text[])
LEFT JOIN pg_catalog.pg_attribute ON attrelid = relation.oid
WHERE nspname::text = %(schema)b::text
GROUP BY relname;

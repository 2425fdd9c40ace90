-- Returns the columns of each relation in the schema that has one of these names. If there is no such relation, the
-- result is one row of NULLs. If the schema does not exist, the result is empty.
SELECT relname::text, array_agg(attname::text)
FROM pg_catalog.pg_namespace AS space
LEFT JOIN pg_catalog.pg_class AS relation ON relnamespace = space.oid AND relname::text = ANY (%(names)b::text[])
LEFT JOIN pg_catalog.pg_attribute ON attrelid = relation.oid
WHERE nspname::text = %(schema)b::text
GROUP BY relname;

-- The relations that this user's other programs reach by these names.
SET LOCAL search_path TO DEFAULT;
SELECT relnamespace::regnamespace::text || '.' || relname
FROM pg_class
WHERE relname = ANY (%(names)s::text[]) AND pg_table_is_visible(oid) AND has_table_privilege(oid, 'SELECT, INSERT, UPDATE, DELETE');

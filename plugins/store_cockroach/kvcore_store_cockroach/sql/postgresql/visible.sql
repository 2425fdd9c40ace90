-- Returns the tables that these names mean to other programs of the same user. A migration must not hide one of them.
SET LOCAL search_path TO DEFAULT;
SELECT relnamespace::regnamespace::text || '.' || relname
FROM pg_class
WHERE relname = ANY (%(names)s::text[]) AND pg_table_is_visible(oid) AND has_table_privilege(oid, 'SELECT, INSERT, UPDATE, DELETE');

INSERT INTO kvcore_migrations (name, oldest_version)
VALUES (%(name)b::text, %(oldest_version)b::text)
ON CONFLICT (name) DO NOTHING
RETURNING name;

INSERT INTO kvcore_migrations (name, checksum, oldest_version)
VALUES (%(name)b::text, %(checksum)b::text, %(oldest_version)b::text)
ON CONFLICT (name) DO NOTHING
RETURNING name;

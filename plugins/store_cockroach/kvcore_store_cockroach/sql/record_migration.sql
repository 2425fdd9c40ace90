INSERT INTO kvcore_migrations (name, checksum)
VALUES (%(name)b::text, %(checksum)b::text)
ON CONFLICT (name) DO NOTHING
RETURNING name;

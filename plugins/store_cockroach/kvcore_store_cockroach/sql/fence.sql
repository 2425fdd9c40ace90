-- A repeat writes the row again. Otherwise its commit would not wait until the standbys have the fence.
INSERT INTO kvcore_fences (version, prefix)
VALUES (%(version)b::text, %(prefix)b::text)
ON CONFLICT (version) DO UPDATE SET prefix = excluded.prefix
RETURNING version;

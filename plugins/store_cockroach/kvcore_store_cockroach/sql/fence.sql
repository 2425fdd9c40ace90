INSERT INTO kvcore_fences (version, prefix)
VALUES (%(version)b::text, %(prefix)b::text)
ON CONFLICT (version) DO NOTHING
RETURNING version;

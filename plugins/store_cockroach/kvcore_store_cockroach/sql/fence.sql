-- Adds a prefix fence. If the fence exists, because this is a retry, the row is written again. A commit that wrote
-- nothing would not wait for the standbys, which may not have the fence yet.
INSERT INTO kvcore_fences (version, prefix)
VALUES (%(version)b::text, %(prefix)b::text)
ON CONFLICT (version) DO UPDATE SET prefix = excluded.prefix
RETURNING version;

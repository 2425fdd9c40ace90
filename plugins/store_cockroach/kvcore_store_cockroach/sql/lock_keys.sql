-- Locks keys in their order. A missing key gets a placeholder: a row with an empty version, which is never committed.
INSERT INTO kvcore_entries AS existing (key, version, media_type)
SELECT key, '', ''
FROM unnest(%(keys)b::text[]) AS requested (key)
ON CONFLICT (key) DO UPDATE SET version = existing.version {lock_only}
RETURNING true;

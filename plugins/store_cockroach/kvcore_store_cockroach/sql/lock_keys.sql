-- Locks the rows of the keys, in the given order. A missing key has no row to lock, so it gets a placeholder: a row
-- with an empty version. Before the commit, each placeholder is either overwritten or removed.
INSERT INTO kvcore_entries AS existing (key{long_key_column}, version, media_type)
SELECT key{long_key_column}, '', ''
FROM unnest(%(keys)b::text[]{long_keys_parameter}) AS requested (key{long_key_column})
ON CONFLICT (key) DO UPDATE SET version = existing.version {lock_only}
RETURNING true;

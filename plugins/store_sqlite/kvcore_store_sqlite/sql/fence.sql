INSERT INTO kvcore_fences (version, prefix)
VALUES (?1, ?2)
ON CONFLICT DO NOTHING;

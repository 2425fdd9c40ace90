INSERT INTO fences (version, prefix)
VALUES (?1, ?2)
ON CONFLICT DO NOTHING;

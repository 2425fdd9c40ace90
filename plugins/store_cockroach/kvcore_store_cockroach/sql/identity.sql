SELECT seed, accepted_at_ms, replaced_by, (SELECT (extract(epoch FROM min(applied_at)) * 1000)::int8 FROM kvcore_migrations)
FROM kvcore_store
WHERE id = 0;

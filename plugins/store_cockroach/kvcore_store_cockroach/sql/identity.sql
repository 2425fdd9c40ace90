SELECT seed, accepted_at_ms, replaced_by
FROM kvcore_store
WHERE id = 0;

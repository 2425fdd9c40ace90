-- A former primary has lost its standbys, so the commit must not wait for one.
UPDATE kvcore_store
SET replaced_by = %(newest)b::text
WHERE id = 0 AND (replaced_by < %(newest)b::text OR NOT starts_with(replaced_by, %(id)b::text))
RETURNING set_config('synchronous_commit', 'local', true);

-- Records in a former primary which server has replaced it. The commit must not wait for a synchronous standby, because
-- a former primary has lost its standbys.
UPDATE kvcore_store
SET replaced_by = %(newest)b::text
WHERE id = 0 AND (replaced_by < %(newest)b::text OR NOT starts_with(replaced_by, %(id)b::text))
RETURNING set_config('synchronous_commit', 'local', true);

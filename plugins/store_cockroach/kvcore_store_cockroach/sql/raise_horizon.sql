UPDATE kvcore_store
SET horizon = %(horizon)b::text
WHERE id = 0 AND horizon < %(horizon)b::text
RETURNING true;

-- Removes up to :limit results that have expired.
DELETE FROM kvcore_results
WHERE rowid IN (SELECT rowid FROM kvcore_results WHERE expires_at <= :now LIMIT :limit);

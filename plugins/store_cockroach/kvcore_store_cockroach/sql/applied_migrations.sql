-- The condition is always true. Without it, CockroachDB refuses the statement as a full scan.
SELECT name, oldest_version
FROM kvcore_migrations
WHERE name > '';

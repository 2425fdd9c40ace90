SELECT name, oldest_version
FROM kvcore_migrations;

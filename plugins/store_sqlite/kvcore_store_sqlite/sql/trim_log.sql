DELETE FROM kvcore_changes
WHERE number IN (SELECT value FROM carray(?1));

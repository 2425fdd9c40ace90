DELETE FROM changes
WHERE number IN (SELECT value FROM carray(?1));

SELECT record
FROM kvcore_changes
WHERE number = ?1;

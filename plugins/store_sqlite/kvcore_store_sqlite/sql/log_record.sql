SELECT record
FROM changes
WHERE number = ?1;

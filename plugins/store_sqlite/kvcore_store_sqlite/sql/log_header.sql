SELECT at, length(record)
FROM changes
WHERE number = ?1;

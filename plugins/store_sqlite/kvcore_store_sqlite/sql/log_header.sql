SELECT at, length(record), total_changes
FROM kvcore_changes
WHERE number = ?1;

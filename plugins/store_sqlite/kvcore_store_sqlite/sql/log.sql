INSERT INTO kvcore_changes (at, record)
VALUES (?1, ?2);

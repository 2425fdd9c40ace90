INSERT INTO changes (at, record)
VALUES (?1, ?2);

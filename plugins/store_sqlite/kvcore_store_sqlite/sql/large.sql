INSERT INTO kvcore_large_values (id, value)
VALUES (?1, ?2);

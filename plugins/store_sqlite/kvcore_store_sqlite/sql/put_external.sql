INSERT INTO kvcore_external_values (id, value)
VALUES (?1, ?2);

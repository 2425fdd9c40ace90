INSERT INTO kvcore_results (digest, at, result)
VALUES (?1, ?2, ?3);

INSERT INTO kvcore_results (digest, expires_at, result)
VALUES (?1, ?2, ?3);

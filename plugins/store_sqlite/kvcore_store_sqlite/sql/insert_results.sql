INSERT INTO kvcore_results (digest, expires_at, checksum, result)
VALUES (?1, ?2, ?3, ?4);

INSERT INTO transaction_results (digest, at, result)
VALUES (?1, ?2, ?3);

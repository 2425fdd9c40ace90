INSERT INTO kvcore_changes (at, total_changes, checksum, record)
VALUES (?1, ?2 + coalesce((SELECT total_changes FROM kvcore_changes ORDER BY number DESC LIMIT 1), 0), ?3, ?4);

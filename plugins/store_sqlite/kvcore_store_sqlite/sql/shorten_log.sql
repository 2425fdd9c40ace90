-- Removes about :bytes of the oldest records, but keeps at least :kept_bytes of the newest.
DELETE FROM kvcore_changes
WHERE number < min(
    (
        SELECT number + 1 FROM (SELECT number, sum(length(record)) OVER (ORDER BY number) AS bytes FROM kvcore_changes)
        WHERE bytes >= :bytes LIMIT 1
    ),
    (
        SELECT number FROM (SELECT number, sum(length(record)) OVER (ORDER BY number DESC) AS bytes FROM kvcore_changes)
        WHERE bytes >= :kept_bytes LIMIT 1
    )
);

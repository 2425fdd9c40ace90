-- Returns the saved results after a digest: up to `limit`, and only those that begin within the first `max_bytes`.
SELECT digest, result
FROM (
    SELECT digest, result, sum(octet_length(result)) OVER (ORDER BY digest) - octet_length(result) AS offset_bytes
    FROM (
        SELECT digest, result FROM kvcore_results WHERE digest > %(after)b::bytea ORDER BY digest LIMIT %(limit)b::int8
    ) AS listed
) AS measured
WHERE offset_bytes < %(max_bytes)b::int8
ORDER BY digest;

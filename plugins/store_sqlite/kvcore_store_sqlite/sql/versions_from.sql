-- Returns those of the keys ?1 that have the version ?2 or a newer version.
SELECT requested.value, CAST(version AS BLOB)
FROM carray(?1) AS requested
CROSS JOIN {table} ON key = requested.value
WHERE version >= ?2;

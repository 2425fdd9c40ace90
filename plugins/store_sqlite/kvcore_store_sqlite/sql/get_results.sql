SELECT digest, checksum, CAST(result AS BLOB)
FROM carray(:digests) AS requested
CROSS JOIN kvcore_results ON digest = requested.value;

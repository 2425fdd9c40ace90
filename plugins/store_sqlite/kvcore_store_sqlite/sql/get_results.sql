SELECT digest, result
FROM carray(:digests) AS requested
CROSS JOIN kvcore_results ON digest = requested.value;

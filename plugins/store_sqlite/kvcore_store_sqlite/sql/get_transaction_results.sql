SELECT digest, result
FROM carray(:digests) AS requested
CROSS JOIN transaction_results ON digest = requested.value;

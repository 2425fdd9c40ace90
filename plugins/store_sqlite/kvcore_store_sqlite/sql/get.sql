-- One row for each key, in their order: the table on the left of a LEFT JOIN is the outer loop.
SELECT existing.version, coalesce(existing.value, kvcore_large_values.value), existing.media_type, existing.expires_at
FROM carray(:keys) AS requested
LEFT JOIN {table} AS existing ON existing.key = requested.value
LEFT JOIN kvcore_large_values ON kvcore_large_values.id = existing.large_id;

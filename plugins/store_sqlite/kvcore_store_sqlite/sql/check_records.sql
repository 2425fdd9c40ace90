-- Reads the other rows that have a checksum, besides entries.
SELECT 'record of the change log', CAST(checksum AS INTEGER), CAST(record AS BLOB) FROM kvcore_changes
UNION ALL
SELECT 'saved result of a request', CAST(checksum AS INTEGER), CAST(result AS BLOB) FROM kvcore_results;

-- Returns each report with its age in milliseconds. Without a condition on the key, CockroachDB would refuse a full
-- scan.
SELECT report, (extract(epoch FROM clock_timestamp()) * 1000)::int8 - at_ms
FROM kvcore_reports
WHERE process_id > '';

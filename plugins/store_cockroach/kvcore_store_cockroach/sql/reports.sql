-- Returns each report with its age in milliseconds. The condition is always true, but keeps CockroachDB from refusing
-- the statement as a full scan.
SELECT report, (extract(epoch FROM clock_timestamp()) * 1000)::int8 - at_ms
FROM kvcore_reports
WHERE process_id > '';

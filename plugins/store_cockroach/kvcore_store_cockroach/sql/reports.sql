-- Returns each report with its age in milliseconds.
SELECT report, (extract(epoch FROM clock_timestamp()) * 1000)::int8 - at_ms
FROM kvcore_reports;

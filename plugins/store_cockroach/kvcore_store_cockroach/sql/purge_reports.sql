-- Removes old reports.
DELETE FROM kvcore_reports
WHERE at_ms <= (extract(epoch FROM clock_timestamp()) * 1000)::int8 - %(min_age_ms)b::int8
RETURNING true;

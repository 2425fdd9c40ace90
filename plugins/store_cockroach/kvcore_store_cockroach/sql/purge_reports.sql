-- Removes old reports. The condition on `process_id` is always true, but keeps CockroachDB from refusing a full scan.
DELETE FROM kvcore_reports
WHERE process_id > '' AND at_ms <= (extract(epoch FROM clock_timestamp()) * 1000)::int8 - %(min_age_ms)b::int8
RETURNING true;

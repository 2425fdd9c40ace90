-- Lists the values that expire within a span of time. Skips a damaged version, as expired.sql does.
SELECT key, CAST(version AS TEXT) FROM {table}
WHERE expires_at > :after AND expires_at <= :until AND size IS NOT NULL AND CAST(version AS TEXT) NOT GLOB '*[^0-9a-f]*';

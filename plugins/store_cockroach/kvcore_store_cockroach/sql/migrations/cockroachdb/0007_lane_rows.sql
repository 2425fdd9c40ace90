INSERT INTO change_lanes (lane, last_id)
SELECT lane, lane::int8 << 48
FROM generate_series(0, 15) AS lanes (lane)
ON CONFLICT (lane) DO NOTHING;

-- A writer locks the row of a lane until it commits, so the records of a lane commit in order.
CREATE TABLE IF NOT EXISTS change_lanes (
    lane INT8 PRIMARY KEY,
    last_id INT8 NOT NULL
);

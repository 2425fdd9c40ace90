-- The change log: one row for each statement that changed keys.
CREATE TABLE {if_not_exists} changes (
    id INT8 PRIMARY KEY, -- lane * 2^48 + number
    at_us INT8 NOT NULL, -- Unix time in microseconds
    size_bytes INT8 NOT NULL, -- of the keys
    keys TEXT[] NOT NULL,
    deletions TEXT[] NOT NULL -- for each key, its version if it was deleted
);

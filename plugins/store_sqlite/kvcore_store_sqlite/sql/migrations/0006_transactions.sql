CREATE INDEX fences_by_prefix ON fences (prefix, version);

-- The saved results of transactions. The table has row ids, so that a search does not read large results.
CREATE TABLE transaction_results (
    digest BLOB NOT NULL PRIMARY KEY,
    at INTEGER NOT NULL, -- Unix time in milliseconds of the commit
    result BLOB NOT NULL
) STRICT;

CREATE INDEX transaction_results_by_time ON transaction_results (at);

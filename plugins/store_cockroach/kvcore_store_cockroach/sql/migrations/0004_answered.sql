-- Answers to conditional writes with an idempotency key. The ids are digests, so they are spread over all ranges.
CREATE TABLE {if_not_exists} answered (
    request_id BYTEA PRIMARY KEY,
    at_ms INT8 NOT NULL, -- Unix time in the version of the mutation
    outcome TEXT NOT NULL -- JSON: verdict, version, whether the key existed
);

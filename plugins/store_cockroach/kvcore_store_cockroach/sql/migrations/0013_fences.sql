-- Deletions by prefix. A fence keeps older queued writes from creating keys with its prefix.
CREATE TABLE {if_not_exists} kvcore_fences (
    version {text} PRIMARY KEY,
    prefix {text} NOT NULL
);

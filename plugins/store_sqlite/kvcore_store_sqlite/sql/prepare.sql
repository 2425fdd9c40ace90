-- Settings for the write connection.
PRAGMA journal_mode = WAL;
-- Flush each commit to disk before confirming it. macOS needs a separate system call for this.
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
PRAGMA checkpoint_fullfsync = ON;
-- Defer disk writes until the commit. Rows are written on the event loop, which must not block.
PRAGMA cache_spill = OFF;
-- A checkpoint delays a commit. At 64 MiB instead of 4, checkpoints are too rare to affect p99 latency. They also do
-- less work, because a page that changed many times is copied once.
PRAGMA wal_autocheckpoint = 16000;
-- A long read, such as a backup, makes the WAL grow. Reclaim the space afterwards.
PRAGMA journal_size_limit = 67108864;

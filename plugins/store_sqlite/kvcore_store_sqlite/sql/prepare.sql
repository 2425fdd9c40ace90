-- Settings for the write connection.
PRAGMA journal_mode = WAL;
-- Flush each commit to disk before confirming it. macOS needs a separate system call for this.
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
PRAGMA checkpoint_fullfsync = ON;
-- Defer disk writes until the commit. Rows are written on the event loop, which must not block.
PRAGMA cache_spill = OFF;
-- Checkpoint after 4,000 pages (16 MiB) instead of the default 4 MiB. A checkpoint delays all writes, so it should be
-- rare. But at 64 MiB, a checkpoint of random keys took up to half a second, and writes missed `store.deadline_s`.
PRAGMA wal_autocheckpoint = 4000;
-- A long read, such as a backup, makes the WAL grow. Reclaim the space afterwards. `checkpointer.py` does that in steps.
PRAGMA journal_size_limit = 67108864;

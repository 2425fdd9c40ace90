-- Makes the server end the transaction of a node that stops sending or reading.
SELECT
    set_config('idle_in_transaction_session_timeout', %(timeout_ms)b::text, true),
    set_config('tcp_user_timeout', %(timeout_ms)b::text, true),
    -- Reads no row, but takes the lock on kvcore_fences by which writers.sql recognises a writer. The prepared
    -- statement that reads the fences would take that lock only after its snapshot, which is too late.
    EXISTS (SELECT FROM kvcore_fences WHERE false);

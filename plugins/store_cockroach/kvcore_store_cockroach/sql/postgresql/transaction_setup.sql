-- Makes the server end the transaction of a node that stops sending or reading.
SELECT
    set_config('idle_in_transaction_session_timeout', %(timeout_ms)b::text, true),
    set_config('tcp_user_timeout', %(timeout_ms)b::text, true),
    -- Takes the lock that writers.sql looks for. EXECUTE would take it only after its snapshot.
    EXISTS (SELECT FROM kvcore_fences WHERE false);

-- Sets the variables for the session, or for the transaction. Returns whether the server is a standby, and its start
-- time. Fails unless that is `started_at`: a pooler may pass each transaction to another server.
SELECT
    pg_is_in_recovery(),
    CASE
        WHEN %(started_at)b::text IN ('', extract(epoch FROM pg_postmaster_start_time())::text)
        THEN extract(epoch FROM pg_postmaster_start_time())::text
        ELSE current_setting('kvcore.the_server_has_changed') -- raises an error with this name
    END,
    count(set_config(name, value, %(is_local)b::bool))
FROM (
    VALUES
        ('search_path', quote_ident(%(schema)b::text) || ', pg_temp'),
        ('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END),
        -- After it has locked a partition, the trigger must see the newest record there. A write must also see the
        -- newest fences.
        ('default_transaction_isolation', 'read committed'),
        ('row_security', 'off'), -- an error instead of missing rows
        ('array_nulls', 'on'),

        -- After a timeout, the node closes the connection. The server notices that this soon, and ends the statement.
        ('client_connection_check_interval', CASE WHEN version() ~* 'windows|visual|mingw' THEN '0' ELSE '100' END),
        -- A statement that takes longer has no caller any more, but it may hold locks.
        ('statement_timeout', '30s'),
        ('idle_in_transaction_session_timeout', '30s'),
        ('lock_timeout', '0'),
        ('transaction_timeout', '0'),
        ('idle_session_timeout', '0'),

        -- Planning a small write costs more than running it, so plan once. The plan must use indexes even if a table is
        -- still empty.
        ('plan_cache_mode', 'force_generic_plan'),
        ('enable_indexscan', 'on'),
        ('enable_seqscan', 'off'),
        ('enable_bitmapscan', 'off'),
        ('enable_nestloop', 'off'), -- the plan assumes ten keys, and would compare all pairs of a large batch
        ('jit', 'off'),
        ('max_parallel_workers_per_gather', '0')
) AS requested (name, value)
WHERE current_setting(name, true) IS NOT NULL; -- older servers lack transaction_timeout

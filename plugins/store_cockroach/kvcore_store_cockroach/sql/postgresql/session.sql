-- Sets kvcore's variables: for the session, or with `is_local` only for the transaction. Returns whether the server is
-- a standby, and its start time. Fails if the start time differs from `started_at`, because a pooler has then passed
-- this transaction to a server that kvcore has not checked.
SELECT
    pg_is_in_recovery(),
    CASE
        WHEN %(started_at)b::text IN ('', extract(epoch FROM pg_postmaster_start_time())::text)
        THEN extract(epoch FROM pg_postmaster_start_time())::text
        ELSE current_setting('kvcore.the_server_has_changed') -- an unknown setting: errors.py recognises the error
    END,
    count(set_config(name, value, %(is_local)b::bool))
FROM (
    VALUES
        ('search_path', quote_ident(%(schema)b::text) || ', pg_temp'),
        ('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END),
        -- Each statement needs a fresh snapshot. The trigger must see the newest record of the partition that it has
        -- just locked, and a write must see the newest prefix fences.
        ('default_transaction_isolation', 'read committed'),
        ('row_security', 'off'), -- raise an error instead of silently hiding rows
        ('array_nulls', 'on'),
        ('log_parameter_max_length_on_error', '0'), -- the parameters are keys and values

        -- After a timeout, the node closes the connection. This makes the server notice it, and abort the statement.
        -- Windows does not support the check.
        ('client_connection_check_interval', CASE WHEN version() ~* 'windows|visual|mingw' THEN '0' ELSE '100' END),
        -- After 30 s, nobody waits for the statement any more, but it may still hold locks.
        ('statement_timeout', '30s'),
        ('idle_in_transaction_session_timeout', '30s'),
        ('lock_timeout', '0'),
        ('transaction_timeout', '0'),
        ('idle_session_timeout', '0'),

        -- Planning a small write costs more than running it, so plan each statement only once. That plan must use
        -- indexes even if it is made while a table is still empty.
        ('plan_cache_mode', 'force_generic_plan'),
        ('enable_indexscan', 'on'),
        ('enable_seqscan', 'off'),
        ('enable_bitmapscan', 'off'),
        -- A generic plan assumes that an array has ten keys. Its nested loop would compare all pairs of a large batch.
        ('enable_nestloop', 'off'),
        ('jit', 'off'),
        ('max_parallel_workers_per_gather', '0')
) AS requested (name, value)
WHERE current_setting(name, true) IS NOT NULL; -- older servers lack transaction_timeout

-- After it has locked a lane, the trigger must see the newest record there. A write must also see the newest fences.
SET default_transaction_isolation = 'read committed';

-- Planning a small write costs more than running it, so plan once. The plan must use indexes even if a table is still empty.
SET plan_cache_mode = force_generic_plan;
SET enable_seqscan = off;
SET enable_bitmapscan = off;
SET enable_nestloop = off; -- the plan assumes ten keys, and would compare all pairs of a large batch
SET jit = off;
SET max_parallel_workers_per_gather = 0;

-- The timeline of a primary cannot change during a session. pg_control_checkpoint() would lag behind a promotion.
DO $$
BEGIN
    PERFORM set_config('kvcore.timeline', ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8::text, false);
EXCEPTION WHEN OTHERS THEN
    -- Some managed servers, such as Aurora, refuse the WAL functions. There, each restart counts as a failover.
    PERFORM set_config('kvcore.timeline', (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8::text, false);
END
$$;

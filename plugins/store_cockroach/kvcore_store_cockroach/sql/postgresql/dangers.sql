-- A part of ping.sql: the names of the dangers in dangers.py that apply.
ARRAY(
    SELECT 'fsync' WHERE current_setting('fsync') = 'off'
    UNION ALL
    SELECT 'full_page_writes' WHERE current_setting('full_page_writes') = 'off'
    UNION ALL
    SELECT DISTINCT CASE relpersistence WHEN 'u' THEN 'unlogged' ELSE 'row_security' END
    FROM pg_class
    WHERE oid = ANY (
        ARRAY[
            'kvcore_entries', 'kvcore_results', 'kvcore_changes', 'kvcore_fences', 'kvcore_store', 'kvcore_migrations'
        ]::regclass[]
    ) AND (relpersistence = 'u' OR row_security_active(oid))
    UNION ALL
    SELECT CASE WHEN count(*) < 3 THEN 'missing_trigger' ELSE 'disabled_trigger' END
    FROM pg_trigger
    WHERE tgrelid = 'kvcore_entries'::regclass
        AND tgname IN ('kvcore_log_inserts', 'kvcore_log_updates', 'kvcore_log_deletes')
    HAVING count(*) FILTER (WHERE tgenabled = 'A' OR tgenabled = 'O' AND current_setting('session_replication_role') <> 'replica') < 3
)

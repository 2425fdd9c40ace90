-- Whether all triggers that write the change log are enabled.
SELECT count(*) = 3
FROM pg_trigger
WHERE tgrelid = 'kv'::regclass AND tgname IN ('log_inserts', 'log_updates', 'log_deletes') AND tgenabled IN ('O', 'A');

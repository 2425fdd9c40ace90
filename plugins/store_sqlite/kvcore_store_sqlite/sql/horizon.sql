-- Returns the purge horizon, and whether there is any prefix fence. Without a queue there is none to search for.
SELECT horizon, (SELECT max(version) FROM kvcore_fences) IS NOT NULL FROM kvcore_store;

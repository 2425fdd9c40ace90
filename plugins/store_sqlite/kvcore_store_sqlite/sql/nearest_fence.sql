-- Returns the last prefix that sorts at or before :stop, with its highest fence. fences.py explains the search.
SELECT prefix, version
FROM kvcore_fences
WHERE prefix <= :stop
ORDER BY prefix DESC, version DESC
LIMIT 1;

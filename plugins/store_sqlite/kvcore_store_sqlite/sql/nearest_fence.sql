SELECT prefix, version
FROM kvcore_fences
WHERE prefix <= :stop
ORDER BY prefix DESC, version DESC
LIMIT 1;

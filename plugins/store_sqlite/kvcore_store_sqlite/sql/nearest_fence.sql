SELECT prefix, version
FROM fences
WHERE prefix <= :stop
ORDER BY prefix DESC, version DESC
LIMIT 1;

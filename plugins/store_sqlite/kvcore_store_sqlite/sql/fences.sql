SELECT version, prefix
FROM fences
WHERE version > :oldest;

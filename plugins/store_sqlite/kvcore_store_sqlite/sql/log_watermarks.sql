SELECT epoch, (SELECT coalesce(max(number), 0) FROM kvcore_changes), horizon
FROM kvcore_store;

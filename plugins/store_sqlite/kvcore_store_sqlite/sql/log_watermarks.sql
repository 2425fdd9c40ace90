SELECT epoch, (SELECT coalesce(max(number), 0) FROM kvcore_changes)
FROM kvcore_change_epoch;

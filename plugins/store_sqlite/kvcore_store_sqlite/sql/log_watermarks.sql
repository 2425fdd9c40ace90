SELECT epoch, (SELECT coalesce(max(number), 0) FROM changes)
FROM change_epoch;

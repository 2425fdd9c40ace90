SELECT coalesce(max(id), 0) + 1 FROM kvcore_large_values;

SELECT coalesce(max(id), 0) + 1 FROM kvcore_external_values;

SELECT has_table_privilege('kvcore_partitions', 'UPDATE');

SELECT has_table_privilege('change_lanes', 'UPDATE');

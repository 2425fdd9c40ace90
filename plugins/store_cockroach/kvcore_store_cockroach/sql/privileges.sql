-- Lists the privileges that the user lacks.
SELECT requested.tab, requested.privilege
FROM (
    VALUES
        ('kvcore_entries', 'SELECT'),
        ('kvcore_entries', 'INSERT'),
        ('kvcore_entries', 'UPDATE'),
        ('kvcore_entries', 'DELETE'),
        ('kvcore_results', 'SELECT'),
        ('kvcore_results', 'INSERT'),
        ('kvcore_results', 'UPDATE'),
        ('kvcore_results', 'DELETE'),
        ('kvcore_fences', 'SELECT'),
        ('kvcore_fences', 'INSERT'),
        ('kvcore_fences', 'UPDATE'),
        ('kvcore_fences', 'DELETE'),
        ('kvcore_reports', 'SELECT'),
        ('kvcore_reports', 'INSERT'),
        ('kvcore_reports', 'UPDATE'),
        ('kvcore_reports', 'DELETE'),
        ('kvcore_changes', 'SELECT'),
        ('kvcore_changes', 'INSERT'),
        ('kvcore_changes', 'DELETE'),
        ('kvcore_store', 'SELECT'),
        ('kvcore_store', 'UPDATE'),
        ('kvcore_migrations', 'SELECT'),
        ('kvcore_migrations', 'UPDATE')
) AS requested (tab, privilege)
WHERE NOT has_table_privilege(requested.tab, requested.privilege);

-- initdb chooses it. Standbys have that of their primary.
SELECT system_identifier FROM pg_control_system();

-- Returns the random id that initdb gave the cluster. A standby has the same id as its primary.
SELECT system_identifier FROM pg_control_system();

-- Connections of versions that do not write the change log. Later ones have another application name.
SELECT client_address
FROM [SHOW CLUSTER SESSIONS]
WHERE application_name = 'kvcore';

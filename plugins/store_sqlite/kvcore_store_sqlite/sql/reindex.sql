-- Builds the indexes of a table of entries again, from its rows.
REINDEX {table}_tombstones;
REINDEX {table}_expiring;
REINDEX {table}_live;

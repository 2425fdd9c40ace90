UPDATE kvcore_results SET checksum = :checksum, result = :result WHERE rowid = :id;

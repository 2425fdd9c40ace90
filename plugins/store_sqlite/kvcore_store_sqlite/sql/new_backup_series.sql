UPDATE kvcore_store SET backup_series = random();

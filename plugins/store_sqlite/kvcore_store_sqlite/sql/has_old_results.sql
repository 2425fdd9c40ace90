SELECT EXISTS (SELECT 1 FROM kvcore_results WHERE at < :before_ms);

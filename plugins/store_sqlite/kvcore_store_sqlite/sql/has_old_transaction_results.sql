SELECT EXISTS (SELECT 1 FROM transaction_results WHERE at < :before_ms);

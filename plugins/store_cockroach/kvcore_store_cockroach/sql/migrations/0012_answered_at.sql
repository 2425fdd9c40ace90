CREATE INDEX {if_not_exists} answered_at ON answered (at_ms);

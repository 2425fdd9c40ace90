CREATE INDEX IF NOT EXISTS answered_at ON answered (at_ms);

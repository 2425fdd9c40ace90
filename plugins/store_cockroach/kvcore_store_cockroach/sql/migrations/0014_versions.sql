-- Older records have NULL. They belong to an earlier epoch, and are only trimmed.
ALTER TABLE changes ADD COLUMN {if_not_exists} versions TEXT[];

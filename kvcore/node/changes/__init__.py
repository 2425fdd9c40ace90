"""The store's change log: `log` reads it by cursors, `pages` adds the entries, and `feed` serves watchers."""

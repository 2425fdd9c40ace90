"""The store's change log: `log` reads it by cursors, and `feed` serves it to watchers."""

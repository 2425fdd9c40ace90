"""Everything that works on a prefix: listing keys and folders, deleting by prefix, and undoing a deletion."""

"""Reads: from the cache, or else from the store, which then fills the cache."""

"""Listing keys and folders, and deleting by prefix."""

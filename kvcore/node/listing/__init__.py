"""Listing keys and folders, and deleting by prefix.

It may import `tiers`, `cache`, `reads`, `writes` and `history`.
"""

"""A consistency checker, and a deterministic simulation that uses it."""

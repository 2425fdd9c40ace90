"""The cache protocol. `coordinator` makes every call that reads or changes a slot, and `invalidator` repairs slots."""

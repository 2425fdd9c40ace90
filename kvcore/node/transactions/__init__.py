"""Everything that depends on what the store has: transactions, patches and conditional writes.

`path` does the I/O, and `evaluation` decides.
"""

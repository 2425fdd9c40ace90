"""Everything that depends on what the store has: transactions, patches and conditional writes.

`groups` does the I/O, and `evaluation` decides.
"""

"""Unconditional writes. `unconditional` gives them versions, and sends them through `queued` or `direct`.

`requests` defines a write and its condition. `backlog` stores accepted writes that a transaction or a deletion needs.
"""

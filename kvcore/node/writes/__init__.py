"""Unconditional writes, and the parts that they share with transactions.

* `unconditional` gives writes their versions, and sends them through `queued` or `direct`.
* `requests` checks that a write is valid.
* `checks` asks the plugins whether they allow a write.
* `apply` sends mutations to the store, for nodes and for workers.
* `backlog` stores accepted writes early for a request that reads the store.
* `drain` waits for the workers, if `backlog` cannot find those writes.
"""

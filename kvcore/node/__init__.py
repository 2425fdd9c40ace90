"""A running node or worker.

`runtime` opens it, `service` is the entry for requests, and `worker` stores queued writes. Each package imports only
those before it: tiers, metrics, changes, cache, reads, writes, transactions, listing, admin, cluster. `tuning` has the
constants that several of them share.
"""

"""Commits every transaction of the node: groups of requests, deletions by prefix, undos, erasures and imports.

A write and its history are one commit, so the parts of the history that a commit needs are here too.
`kvcore.node.history` serves the requests that use the history.

* `committer` runs a transaction in the store, and then refreshes the cache.
* `builder` collects all that a transaction writes.
* `history_rows` has the names and formats of the history's rows.
* `history_size` keeps the history within `history.max_bytes`.
* `result_format` has the format of the results that a commit saves for retries.
"""

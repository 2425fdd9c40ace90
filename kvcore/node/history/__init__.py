"""The history: the earlier versions of keys, and the values that deletions by prefix keep for an undo.

Both are kept in *rows*, which are ordinary entries of the store under keys that no client can name. So a write and its
history are one transaction, and a store needs no support for the history.

* `rows` has the names and formats of the rows.
* `commits` commits every transaction of the node, together with the versions of the keys that it writes.
* `size` keeps the history within `history.max_bytes`.
* `store` is how `versions`, `deletions` and `erasure`, which serve requests, read and write rows.
"""

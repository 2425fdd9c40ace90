"""The history: the earlier versions of keys, and the values that deletions by prefix keep for an undo.

Both are kept in *rows*, which are ordinary entries of the store under keys that no client can name. So a write and its
history are one transaction, and a store needs no support for the history.

`versions`, `deletions` and `erasure` serve requests, and read and write rows through `store`. Any commit may have to
record versions, so the formats of the rows and the limit on their size are in `kvcore.node.commits`.
"""

"""Locks: `client.lock`.

`state` acquires, renews and releases a lock, and `carried_keys` builds the transactions that write other keys together
with it. Neither does I/O: `lock` has the threads and tasks that run them.
"""

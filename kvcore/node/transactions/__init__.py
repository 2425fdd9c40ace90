"""Requests whose effect depends on what the store has: transactions, patches and conditional writes.

A patch or a conditional write is a transaction of one operation. Concurrent requests form a *group*, which shares one
commit of the store. These groups are independent of the fast path's groups of HTTP requests. `groups` forms them, and
`evaluation` decides what a group writes, so no store knows conditions. `kvcore.node.commits` calls the store.

For example, `PUT /kv/a` with `If-Match: "4"` takes these steps:

1. `TransactionPath.run` validates the request, stores the accepted writes of its key (`kvcore.node.writes.backlog`),
   and lets it wait for the next group.
2. `_commit_group` reserves the key in the cache.
3. The store locks the key, and reads a *snapshot* of it. The committer calls `Evaluation.run` on that snapshot.
4. If the key has version 4, the evaluation gives the new value a version that sorts directly after 4. If it has another
   version, the result is `ConditionFailedError`.
5. The store commits the new entry. If the request has an idempotency key, the same commit saves its result, so that a
   retry gets that result instead of failing on the version that its first attempt has written (`saved_results`).
6. The group refreshes the cache, and the node responds. The write never uses the queue.
"""

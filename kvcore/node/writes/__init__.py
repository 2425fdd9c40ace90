"""Unconditional writes, and the parts that they share with transactions.

* `unconditional` gives writes their versions, and sends them through `queued` or `direct`.
* `requests` checks that a write is valid.
* `checks` asks the plugins whether they allow a write.
* `apply` sends mutations to the store, for nodes and for workers.
* `backlog` stores accepted writes early for a request that reads the store.
* `drain` waits for the workers, if `backlog` cannot find those writes.
* `gaps` ends that wait, and stores the accepted writes that the cache has kept through a failover.

On a node without a queue, a `PUT /kv` takes these steps:

1. `HttpProtocol.data_received` parses the request, and `FastPath.add` adds it to a group.
2. In the group's task, `fast_path.writes.serve_writes` checks the body, and makes a `WriteItem`.
3. `KeyValueService.serve_writes` passes the write on as a transaction if it has a condition, or its key has a history.
4. Otherwise `WritePath._attempt` reserves the key in the cache and stamps a version, and `DirectWriter.store` gives the
   item to a batcher.
5. In the batcher's task, `_BatchWriter.write_batch` sends the writes of all groups through `StoreApplier.apply` to the
   store, and refreshes the cache.
6. Back in the group's task, `WritePath._finish` finishes the item, which sends the response.

No single function sees all writes, so a new rule must reach each of the following places. `EntryValidator` checks keys
and values against the limits, and `requests.check_write` adds the rules for an expiry. `checks` says where plugins are
asked.

* A put or a delete: `WritePath`, with `check_write`. The Redis port saves its cursors and scripts in this way too.
* A transaction, a conditional write or a patch: `_check_operation` in `transactions.groups`, with `check_write`. The
  evaluation gives the result of a patch to `EntryValidator`.
* A Redis command, or another write to a `Draft`: `_build_draft` in `transactions.evaluation`, with `check_write`. The
  port first calls `Gateway.check_entry`.
* An import that keeps versions: `WritePath.restore`, with `EntryValidator`.
* A replay of dead letters: `Replay` in `admin.replay`, as for an import.
* A deletion by prefix and an undo: `PrefixOperations.delete` and `_find_refusals`, with `EntryValidator`.
* The dry run of an import: `DryRunWriter` in `kvctl`, with `EntryValidator`. It asks no plugins.
"""

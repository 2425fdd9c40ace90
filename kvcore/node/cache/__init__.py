"""How a node or worker uses the cache. `kvcore.backends.slots` has the rules that make this safe.

* `reader` reads entries, and fills the cache after a miss.
* `writer` has the steps of a write before the store has it: reserving slots, and showing accepted writes.
* `pins` finds the accepted writes that the store does not have yet.
* `refresher` has the step after that: telling the cache what the store has.
* `invalidator` repairs the slots that a writer could not refresh, and knows whether the cache can be trusted.

`coordinator` builds these parts. They share the `leases`, and the deadlines in `calls`.
"""

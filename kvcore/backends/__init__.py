"""The contracts of the three kinds of backends: `Cache`, `Queue` and `Store`.

Every method takes and returns **many** items, because the core (the node that calls the backend) combines concurrent
requests into one call. These rules hold for all three kinds:

* A result has as many items as the argument, in the same order. There are two exceptions: `Cache.read` and `Store.get`
  may return results for only the first keys (at least one), to limit their size. See `MAX_READ_BYTES`.
* A key is text of 1 to 65,536 bytes in UTF-8, without NUL. `Store.apply` gets each key at most once per call. Other
  methods may get a key several times, and must handle these items in order.
* Methods are called concurrently from one event loop, and may be cancelled at any `await`. After a cancellation, the
  backend must stay usable, whether or not its server has carried out the command.
* If the server does not reply, a method raises `UnavailableError`, whose `outcome` says whether the call may have taken
  effect. A method never raises an exception of its driver. The core sets a deadline for each call.
* Opening a backend must succeed even while its server is down. `ping` then raises.
* Times are Unix milliseconds, TTLs are milliseconds.

A backend inherits from its contract, and lists in `capabilities` what it can do beyond that contract. The conformance
suites in `kvcore.testing` test the contract and those capabilities, and report what they have left untested.
"""

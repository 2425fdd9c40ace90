"""The fast path: the common requests of `/kv` and `/raw`, and small batches, served together and without ASGI.

Most of the CPU time of an ASGI request goes into its task, its scope and its coroutines. Here, requests that arrive
together and are of the same kind form a *group*. One task checks the token of the group, calls the service once, and
writes the responses to the connections.

    matching       decides from its head whether a request takes the fast path, and which group it joins
    dispatch       collects the requests of a group, and starts its task
    group          what all kinds of group do: check the limits, and send responses
    reads          serves GET
    writes         serves PUT and DELETE
    transactions   serves PATCH and batches

A client must not be able to tell the fast path from the handlers in `kvcore.http.routes`. So both use the same
functions to check a request and to build its response, and `tests/unit/http/test_fast_path.py` compares the two.
"""

from kvcore.http.server.fast_path.dispatch import FastPath
from kvcore.http.server.fast_path.matching import FastRequest

__all__ = ("FastPath", "FastRequest")

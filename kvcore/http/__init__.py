"""The HTTP API of a node.

A request passes these modules:

1. `server/` accepts connections and reads requests: `protocol` is where bytes arrive.
2. `middleware` gives each request an id, measures and logs it. `app` puts it in front of Litestar with all handlers.
3. `admission/` decides whether the request is let in.
4. `operations/` has the handlers. They read the request with `reading/` and call `kvcore.node.service`.
5. `answers` and `problems` are what they return.

Plain reads and writes of one key go from `server/` to `bulk`, which takes the same steps for many requests at once.
"""

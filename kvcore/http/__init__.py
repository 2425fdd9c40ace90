"""The HTTP API of a node.

A request passes these modules:

1. `server/` accepts connections and reads requests: `protocol` is where bytes arrive.
2. `middleware` gives each request an id, measures and logs it. `app` puts it in front of Litestar with all handlers.
3. `routing` finds the handler. `auth` and `rate_limit` decide whether the request is allowed.
4. `routes/` has the controllers. `endpoint` and `dependencies` supply their arguments, and they call
   `kvcore.node.service`.
5. `responses` and `problems` are what they return. `exceptions` converts what they raise.

Most reads and writes go to `server/fast_path`, which takes the same steps for many requests at once. `writes` has the
steps that it shares with the controllers.
"""

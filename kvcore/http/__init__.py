"""The HTTP API of a node.

`server/` accepts connections and reads requests. A request then takes one of two ways.

Most reads, writes and deletes take the fast path, `server/fast_path/`, which serves many requests at once without ASGI.

Every other request passes these modules, which `app` puts together:

1. `middleware` finds its handler with `routing`. `auth` and `rate_limit` decide whether the request is allowed.
2. Litestar calls the handler in `routes/`. `endpoint` supplies the arguments, with `requests` and `bodies`.
3. The handler calls `kvcore.node.service`, and returns something from `responses` or `problems`. If it raises an error,
   `exceptions` turns that into a response.
4. `monitor` measures and logs the request.

The fast path uses `auth`, `rate_limit` and `monitor` too. `writes` has the steps that it shares with the handlers.
"""

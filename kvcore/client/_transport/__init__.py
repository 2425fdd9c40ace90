"""Sending attempts over a limited number of connections.

`connections` has a dispatcher for each process and event loop. The dispatcher in `dispatch` takes attempts from
`request_queue`, which joins them into batches, and gives them to a transport: `with_sockets` for `Client`, with the
help of `http11` and `addresses`, or `with_aiohttp` for `AsyncClient`.
"""

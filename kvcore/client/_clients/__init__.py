"""The two classes that users create. They differ only in how they send requests and wait.

`shared` puts the parts of a client together. `sync_client` has `Client` and the documentation of its methods, and
`async_client` has `AsyncClient`.
"""

"""A running node or worker.

`runtime` opens it, `service` is the entry for requests, and `worker` stores queued writes. Imports go one way:
`pyproject.toml` has the order of the packages.
"""

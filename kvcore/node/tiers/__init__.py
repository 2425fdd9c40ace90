"""Calls to a backend: deadlines, circuit breakers, batching, sharing, and finding the item that fails a bulk call.

`store_probe` knows whether the store is down.
"""

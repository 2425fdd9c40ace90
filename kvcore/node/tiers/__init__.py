"""Calls to a backend: deadlines, circuit breakers, batching, sharing, and finding the item that makes a bulk call fail.

It imports no other package of the node.
"""

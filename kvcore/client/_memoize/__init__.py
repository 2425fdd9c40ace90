"""Cached functions: `client.memoize`.

`decorator` looks a call up, runs the function, and invalidates. `keys` makes the key of a call, `spellings` finds the
other keys that mean the same call, and `results` encodes what the function returns.
"""

"""Following the change feed, without I/O.

`watch` asks for one page after the other, and `snapshot` applies pages until a copy of keys shows one moment.
"""

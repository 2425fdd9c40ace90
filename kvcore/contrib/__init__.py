"""Adapters that keep the data of a framework in kvcore: the modules `django`, `key_value` and `litestar`.

Each needs its framework, which the application installs.
"""

"""A key-value service in front of servers you already run, and the framework under it.

`import kvcore` imports nothing else. Applications use `kvcore.client`. Plugins use `kvcore.plugin`, and their tests
`kvcore.testing`.
"""

__version__ = "0.9.0"
__all__ = ("__version__",)

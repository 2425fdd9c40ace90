"""Handlers are tested in virtual time."""

from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

"""Decoding with msgspec, safe in threads. ruff refuses msgspec's own decoders everywhere else.

msgspec 0.22 analyses a Struct, dataclass, TypedDict or NamedTuple on its first use. It attaches the result to the class
before it is complete, and then runs Python code. A thread that uses the class at that moment reads a null pointer, and
the process crashes. So every analysis holds one lock. It cannot be a lock per type, because types contain each other.
A finished decoder needs no lock.
"""

import os
import threading
from functools import lru_cache
from typing import Any, Final, overload

import msgspec

JsonDecoder = msgspec.json.Decoder

_lock: Final = threading.RLock()
if hasattr(os, "register_at_fork"):  # a child must inherit neither a held lock nor half of an analysis
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


@overload
def json_decoder[T](type_: type[T], **options: Any) -> JsonDecoder[T]: ...
@overload
def json_decoder(type_: Any = ..., **options: Any) -> JsonDecoder[Any]: ...
def json_decoder(type_: Any = Any, **options: Any) -> Any:
    """Return a `msgspec.json.Decoder`, usually from a cache. Raise TypeError if msgspec does not support the type."""
    try:
        return _build_cached(JsonDecoder, type_, **options)
    except TypeError:  # an annotation can make a type unhashable
        pass
    return _build(JsonDecoder, type_, **options)


@overload
def msgpack_decoder[T](type_: type[T]) -> msgspec.msgpack.Decoder[T]: ...
@overload
def msgpack_decoder(type_: Any) -> msgspec.msgpack.Decoder[Any]: ...
def msgpack_decoder(type_: Any) -> Any:
    """Return a `msgspec.msgpack.Decoder`, usually from a cache."""
    return _build_cached(msgspec.msgpack.Decoder, type_)


@overload
def convert[T](document: object, type_: type[T], *, strict: bool = ..., dec_hook: Any = ...) -> T: ...
@overload
def convert(document: object, type_: Any, *, strict: bool = ..., dec_hook: Any = ...) -> Any: ...
def convert(document: object, type_: Any, *, strict: bool = True, dec_hook: Any = None) -> Any:
    """Return `msgspec.convert` of a small document. Raise `msgspec.ValidationError` if it does not match the type."""
    with _lock:
        return msgspec.convert(document, type_, strict=strict, dec_hook=dec_hook)


def _build(decoder_class: Any, type_: Any, **options: Any) -> Any:
    with _lock:
        return decoder_class(type_, **options)


_build_cached: Final = lru_cache(maxsize=512)(_build)  # bounded, because an application may create types as it runs

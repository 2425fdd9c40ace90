"""Decoders of msgspec from a cache, because building one takes longer than decoding a small document."""

from functools import lru_cache
from typing import Any, Final, overload

import msgspec


@overload
def json_decoder[T](type_: type[T], **options: Any) -> msgspec.json.Decoder[T]: ...
@overload
def json_decoder(type_: Any = ..., **options: Any) -> msgspec.json.Decoder[Any]: ...
def json_decoder(type_: Any = Any, **options: Any) -> Any:
    """Return a `msgspec.json.Decoder`, usually from a cache. Raise TypeError if msgspec does not support the type."""
    try:
        return _build_cached(msgspec.json.Decoder, type_, **options)
    except TypeError:  # an annotation can make a type unhashable
        pass
    return _build(msgspec.json.Decoder, type_, **options)


@overload
def msgpack_decoder[T](type_: type[T]) -> msgspec.msgpack.Decoder[T]: ...
@overload
def msgpack_decoder(type_: Any) -> msgspec.msgpack.Decoder[Any]: ...
def msgpack_decoder(type_: Any) -> Any:
    """Return a `msgspec.msgpack.Decoder`, usually from a cache."""
    return _build_cached(msgspec.msgpack.Decoder, type_)


def _build(decoder_class: Any, type_: Any, **options: Any) -> Any:
    return decoder_class(type_, **options)


_build_cached: Final = lru_cache(maxsize=512)(_build)  # bounded, because an application may create types as it runs

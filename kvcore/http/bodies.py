"""Reads the body of a request for its handler, up to a limit, and parses it without blocking other requests."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

from kvcore.config.settings import LimitSettings
from kvcore.http.problems import BodyTooLargeError
from kvcore.http.requests import AnyRequest, body_limit, estimate_parsed_bytes
from kvcore.http.scope import DEPENDENCIES
from kvcore.http.turns import Turns
from kvcore.model import LARGE_VALUE_BYTES
from kvcore.node.memory import get_claim
from kvcore.node.service import KeyValueService
from kvcore.wire.decoding import json_decoder
from kvcore.wire.problems import ProblemName
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import parse_json

INLINE_PARSE_BYTES: Final = 32 * 1024
"""Parsing a longer body may take several milliseconds."""
_MAX_DATA_BYTES: Final = 512 << 10
"""The limit for a body without values. Such a body is parsed in the event loop, and then needs 15 times its size."""


class BodyParser:
    """Parses a short body at once, and a long body in a thread, so that the event loop can serve other requests.

    Parsing needs many times the memory of the body, so a node parses only one long body at a time. A body with the size
    of a large value can take seconds. Such bodies have their own lock, so that the others do not wait.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._large_value_lock = asyncio.Lock()

    async def __call__[*Args, Result](
        self, parse: Callable[[bytes, *Args], Result], body: bytes, *args: *Args
    ) -> Result:
        """Return `parse(body, *args)`."""
        if len(body) < INLINE_PARSE_BYTES:
            return parse(body, *args)

        lock = self._large_value_lock if len(body) > LARGE_VALUE_BYTES else self._lock
        async with lock:
            return await asyncio.to_thread(lambda: parse(body, *args))


class Body[T]:
    """A request body of the type `T` that is not read yet.

    Each method is for one kind of body, and has its own limit. All raise `BodyTooLargeError` beyond that limit, and
    `InvalidRequestError` if the body is invalid or incomplete.

    Attributes:
        parser: The `BodyParser` of the node.
    """

    def __init__(self, request: AnyRequest, schema: type[T]) -> None:
        self._request = request
        self._schema = schema

        scope: Any = request.scope
        service: KeyValueService = scope[DEPENDENCIES]["service"]
        self._validator = service.validator
        self._limits: LimitSettings = scope[DEPENDENCIES]["limits"]
        self._turns: Turns = scope[DEPENDENCIES]["turns"]
        self.parser: BodyParser = scope[DEPENDENCIES]["parser"]

    async def read_value(self) -> bytes:
        """Return a body that is one value."""
        validator = self._validator
        return await self._read(validator.limits.max_value_bytes, validator.value_limit_source, "value-too-large")

    async def parse_envelope[Result](self, parse: Callable[[bytes], Result]) -> Result:
        """Return `parse(body)` for a JSON body with one key and its value."""
        body = await self._read(body_limit(self._validator.limits), self._validator.value_limit_source)
        return await self.parser(parse, body)

    @asynccontextmanager
    async def parse_many[*Args, Result](
        self, parse: Callable[[bytes, LimitSettings, *Args], Result], *args: *Args
    ) -> AsyncIterator[Result]:
        """Yield `parse(body, limits, *args)` for many operations or entries, once there is memory to parse them.

        The request first waits for its turn, and holds the turn until the block ends: see `kvcore.http.turns`.
        """
        claim = get_claim()
        # Batches have their own reserve in the memory budget, so that their bodies do not block single writes.
        claim.is_batch = True
        body = await self._read(self._limits.batch_bytes, "limits.batch_bytes")

        # Only a large ("rationed") body stays in that reserve. A batch with a small body needs memory only during its
        # turn. In the reserve of the batches, it would wait for memory that is held by the batches behind it.
        claim.is_batch = claim.is_rationed

        async with self._turns.batch(body):
            await claim.wait_for(estimate_parsed_bytes(body, self._limits))
            parsed = await self.parser(parse, body, self._limits, *args)
            del body  # free it while the operations run
            yield parsed

    async def parse(self) -> T:
        """Return a JSON body that has no values."""
        source = "limits.batch_bytes" if self._limits.batch_bytes <= _MAX_DATA_BYTES else "the limit of this route"
        body = await self._read(min(self._limits.batch_bytes, _MAX_DATA_BYTES), source)
        data: T = parse_json(body, json_decoder(self._schema))
        return data

    async def _read(self, max_bytes: int, source: str, too_large: ProblemName = "body-too-large") -> bytes:
        """Return the bytes. If there are more than `max_bytes`, the error names `source` as the origin of the limit."""
        content_length = int(dict(self._request.scope["headers"]).get(b"content-length", 0))

        parts: list[bytes] = []
        received_bytes = 0
        expects_more = content_length <= max_bytes  # a body that is declared as too large is not read at all
        while expects_more and received_bytes <= max_bytes:
            event = await self._request.receive()
            if event["type"] != "http.request":
                raise InvalidRequestError("the connection closed before the body was complete")
            parts.append(event["body"])
            received_bytes += len(parts[-1])
            expects_more = event["more_body"]

        if received_bytes > max_bytes or content_length > max_bytes:
            raise BodyTooLargeError(max_bytes, problem=too_large, source=source)
        return b"".join(parts)

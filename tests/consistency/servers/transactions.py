"""Sends the requests of `tests.consistency.transactions` over HTTP."""

import json
from collections.abc import Sequence
from contextlib import closing
from random import Random
from typing import Any

from kvcore.backends.operations import Check, Condition, Get, Patch, Write
from kvcore.model import ZERO, Version
from kvcore.node.transactions.operations import TransactionOperation
from tests.consistency.transactions import Outcome
from tests.support.connection import Connection, NoResponseError, Response


async def send_transaction(
    urls: Sequence[str], random: Random, operations: Sequence[TransactionOperation], idempotency_key: bytes
) -> Outcome:
    """Make one attempt on a random node."""
    headers = {"Content-Type": "application/json"}
    if idempotency_key:
        headers["Idempotency-Key"] = idempotency_key.decode()
    document: object
    match operations:
        case [Patch() as patch]:
            method, target, document = "PATCH", "/kv", {"data": _patch_fields(patch)}
            headers |= _condition_headers(patch.condition)
        case [Write(value=bytes(value), ttl_s=int(ttl_s)) as write]:
            method, target, document = "PUT", f"/kv/{write.key}?ttl={ttl_s}", json.loads(value)
            headers |= _condition_headers(write.condition)
        case _:
            method, target, document = "POST", "/batch", {"atomic": True, "operations": list(map(_encode, operations))}
    with closing(Connection([random.choice(urls)])) as connection:
        try:
            response = await connection.request(method, target, headers, json.dumps(document).encode())
        except NoResponseError as error:
            return Outcome("unknown" if error.sent else "not-applied")
    return _decode(method, response)


def _condition_headers(condition: Condition | None) -> dict[str, str]:
    if condition is None:
        return {}
    return {"If-Match" if condition.exists else "If-None-Match": f'"{condition.version}"' if condition.version else "*"}


def _patch_fields(patch: Patch) -> dict[str, Any]:
    if patch.merge is not None:
        return {"key": patch.key, "merge": json.loads(patch.merge)}
    if patch.increment is not None:
        return {"key": patch.key, "increment": patch.increment}
    return {"key": patch.key, "ttl": patch.ttl_s}


def _encode(operation: TransactionOperation) -> dict[str, Any]:
    if isinstance(operation, Get):
        return {"op": "get", "key": operation.key}
    fields: dict[str, Any] = {"key": operation.key}
    for header, value in _condition_headers(operation.condition).items():
        fields[header.lower().replace("-", "_")] = value.strip('"')
    if isinstance(operation, Patch):
        return {"op": "patch", **fields, **_patch_fields(operation)}
    if operation.value is not None:
        fields["value"] = json.loads(operation.value)
    return {"op": "check" if isinstance(operation, Check) else "put" if operation.value else "delete", **fields}


def _decode(method: str, response: Response) -> Outcome:
    if response.status == 503:
        return Outcome(response.document["outcome"])
    if response.status == 412:
        failed = [item["index"] for item in response.document["operations"]] if method == "POST" else [0]
        return Outcome("condition-failed", failed=failed)
    assert response.status in (200, 201), response
    if method == "PUT":
        return Outcome("ok", [None], [Version(response.version)])
    results = response.document["data"] if method == "POST" else [response.document["data"]]
    values = [json.dumps(result["value"]).encode() if "value" in result else None for result in results]
    return Outcome("ok", values, [result.get("version", ZERO) for result in results])

"""The process that validates. It ends when its input does, or when a value has used up its CPU time.

It reads the schemas as one line of JSON. A request is a line with the index of a schema and the size of a value, and
then the value. The reply is a line that says whether it is valid. If not, a line with the reason follows.
"""

from __future__ import annotations

import gc
import json
import signal
import sys
from typing import Any, Final

import jsonschema_rs

__all__ = ("VALID", "compile_schema")

VALID: Final = b"valid\n"
_BASE_CPU_S: Final = 0.05
_CPU_S_PER_BYTE: Final = 0.25 / (1 << 20)


def compile_schema(schema: Any) -> jsonschema_rs.Validator:
    """Return a validator that never fetches a `$ref`. Raise ValueError if the schema is not valid."""
    return jsonschema_rs.validator_for(schema, offline=True, mask="the value")


def _serve() -> None:
    requests = sys.stdin.buffer
    validators = [compile_schema(schema) for schema in json.loads(requests.readline())]
    signal.signal(signal.SIGPROF, signal.SIG_DFL)  # it ends the process
    gc.disable()  # JSON has no cycles, and scanning a value of many small objects could use up its CPU time
    for line in requests:
        index, size_bytes = map(int, line.split())
        data = requests.read(size_bytes)
        signal.setitimer(signal.ITIMER_PROF, _BASE_CPU_S + size_bytes * _CPU_S_PER_BYTE)
        reply = _validate(validators[index], data)
        signal.setitimer(signal.ITIMER_PROF, 0)  # before the reply, or it could end the next request
        _reply(reply)


def _validate(validator: jsonschema_rs.Validator, data: bytes) -> bytes:
    """Return the part of the reply that has not been sent yet."""
    status = b"invalid\n"
    try:
        value = json.loads(data)
        if validator.is_valid(value):
            return VALID
        _reply(status)  # the reason can take much longer
        status = b""
        validator.validate(value)
        reason = "it is not valid"
    except jsonschema_rs.ValidationError as error:
        path = "".join(f"/{part}" for part in error.instance_path)
        reason = f"at {path[:100]}, {error.message}" if path else error.message
    except (ValueError, RecursionError):
        reason = "it is not valid JSON"
    return status + json.dumps(reason[:300]).encode() + b"\n"


def _reply(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()

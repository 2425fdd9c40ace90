"""Checks values in a child process.

A short value can make validation take hours, for example with `uniqueItems` or a recursive `anyOf`. No library can
interrupt that, but the kernel can end a process.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, cast

from kvcore.plugin import JSON, LARGE_VALUE_BYTES, ProposedWrite, RefusedByPluginError, SettingsError
from kvcore_validate_jsonschema import child

__all__ = ("build_check",)


def build_check(files: Mapping[str, str]) -> Callable[[ProposedWrite], None]:
    """Return the check for the files of schemas, by prefix. Raise `SettingsError` if one cannot be used."""
    prefixes = sorted(files, key=len, reverse=True)
    schemas = [_load_schema(files[prefix]) for prefix in prefixes]
    # A node checks a large value in a thread. The event loop must not wait behind it for the lock.
    small, large = _Validator(schemas), _Validator(schemas)

    def check(write: ProposedWrite) -> None:
        index = next((index for index, prefix in enumerate(prefixes) if write.key.startswith(prefix)), None)
        if index is None or write.value is None:
            return
        validator = large if len(write.value) > LARGE_VALUE_BYTES else small
        reason = validator.validate(index, write.value) if write.media_type == JSON else f"it must be {JSON}"
        if reason:
            raise RefusedByPluginError(f"the value does not match the schema of {prefixes[index]!r}: {reason}")

    return check


def _load_schema(file: str) -> object:
    try:
        schema = json.loads(Path(file).read_bytes())
        child.compile_schema(schema)
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise SettingsError(f"plugins.validate_jsonschema.schemas: cannot use {file}: {reason}") from None
    return schema


class _Validator:
    """The child process. It starts on demand, and ends with this object or with the node."""

    def __init__(self, schemas: list[object]) -> None:
        self._schemas = json.dumps(schemas).encode() + b"\n"
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def validate(self, index: int, value: bytes) -> str:
        """Return what is wrong with a value, or an empty string. Raise OSError if the process does not work."""
        with self._lock:
            if self._process is None or self._process.poll() is not None:
                self._start()
            process = cast("subprocess.Popen[bytes]", self._process)
            requests, replies = cast("IO[bytes]", process.stdin), cast("IO[bytes]", process.stdout)
            requests.write(b"%d %d\n%s" % (index, len(value), value))
            requests.flush()
            if (status := replies.readline()) == child.VALID:
                return ""
            if reason := replies.readline():
                return str(json.loads(reason))
            if process.wait() != -signal.SIGPROF:
                raise OSError(f"the validation process ended with the code {process.returncode}")
            return "finding the exact place takes too long" if status else "it takes too long to validate"

    def _start(self) -> None:
        if self._process is not None:
            self._close()
        # By its path, because importing this package would take five times as long. Ctrl-C must not reach it.
        self._process = process = subprocess.Popen(  # noqa: S603 - our own script
            [sys.executable, "-P", child.__file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self._close: Callable[[], object] = weakref.finalize(self, _end_process, process)
        cast("IO[bytes]", process.stdin).write(self._schemas)


def _end_process(process: subprocess.Popen[bytes]) -> None:
    with suppress(OSError), process:
        process.kill()

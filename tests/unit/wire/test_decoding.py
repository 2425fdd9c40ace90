"""Threads can use a type for the first time at once. A failure is a crash, so the test has its own process."""

import subprocess
import sys
from typing import Annotated

from kvcore.wire.decoding import json_decoder

PROGRAM = """
import dataclasses, os, threading, time, typing
import msgspec
from msgspec import convert
from kvcore.wire.decoding import msgpack_decoder
from kvcore.wire.kv import Value

def pause():
    # msgspec evaluates this annotation while the outer class is half analysed.
    is_analysing.set()
    time.sleep(0.02)  # so that the other thread runs now
    return int

def in_child(use):
    if not (pid := os.fork()):
        use()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0

def read(type_):
    return Value(data=b'{"inner": {"number": 1}}', media_type="", version="").json(type_)

document = {"inner": {"number": 1}}
for use in (
    read,
    lambda type_: convert(document, type_),
    lambda type_: msgpack_decoder(type_).decode(msgspec.msgpack.encode(document)),
    lambda type_: in_child(lambda: read(type_)),
):
    class Inner(msgspec.Struct):
        number: "pause()"

    for outer in (
        msgspec.defstruct("Outer", [("inner", Inner)]),
        dataclasses.make_dataclass("Outer", [("inner", msgspec.defstruct("Other", [("number", "pause()")], module=__name__))]),
    ):
        is_analysing = threading.Event()
        thread = threading.Thread(target=read, args=(outer,))
        thread.start()
        assert is_analysing.wait(30)
        use(outer)
        thread.join()
"""


def test_a_type_is_not_used_while_another_thread_analyses_it() -> None:
    """This holds for the types of an application, for each way to decode, and in a process that is forked meanwhile."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_a_type_need_not_be_hashable() -> None:
    """Other libraries put any object into an annotation."""
    assert json_decoder(Annotated[int, []]).decode(b"1") == 1

"""A fuzzer for the parser. A second, naive parser says what each input means."""

import io
import random
import tracemalloc

import pytest

from kvcore.plugin import RequestError
from kvcore_resp.parser import WORD_BYTES, Parser
from kvcore_resp.patterns import Pattern
from tests.plugins.resp.wire import pack

MAX_BYTES = 400
FRAGMENTS = [*b"* $ - + 0 1 9 _ x 99999999999 PING".split(), b" ", b"", b"\r", b"\n", b"\r\n", b"*1\r\n", b"$-1\r\n"]


def read_length(line: bytes, mark: bytes) -> int:
    """Return the length in a header, or raise ValueError."""
    length = int(line[1:])
    if not 0 <= length <= MAX_BYTES or line != b"%b%d\r\n" % (mark, length):
        raise ValueError
    return length


def parse_naively(data: bytes) -> list[list[bytes]]:
    """Return the commands before the first one that is wrong or incomplete."""
    stream = io.BytesIO(data)
    commands: list[list[bytes]] = []
    while True:
        line = stream.readline()
        for _ in range(8):
            if line in (b"\n", b"\r\n"):
                line = stream.readline()
        if line.upper() in (b"PING\n", b"PING\r\n"):
            commands.append([b"PING"])
            continue

        try:
            count = read_length(line, b"*")
            pairs = [(stream.read(read_length(stream.readline(), b"$")), stream.read(2)) for _ in range(count)]
        except ValueError:
            return commands
        if {end for _, end in pairs} != {b"\r\n"} or sum(WORD_BYTES + len(word) for word, _ in pairs) > MAX_BYTES:
            return commands
        commands.append([word for word, _ in pairs])


def parse(data: bytes, chunk_bytes: int) -> tuple[list[list[bytes]], bool]:
    """Feed the parser in chunks. Return the commands, and whether it has refused the input."""
    parser = Parser()
    commands = []
    for start in range(0, len(data), chunk_bytes):
        parser.buffer += data[start : start + chunk_bytes]
        commands += [[b"GET", name] for name in parser.take_gets(12)]
        try:
            while command := parser.read(MAX_BYTES):
                commands.append(command[0])
        except RequestError:
            assert parser.awaited_bytes <= MAX_BYTES  # the connection waits for that many bytes
            with pytest.raises(RequestError):
                parser.read(MAX_BYTES)
            return commands, True
        assert len(parser.buffer) + parser.partial_bytes < MAX_BYTES + 16
    return commands, False


@pytest.mark.parametrize("inputs", [1000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_damaged_input_gives_the_right_commands_or_an_error(inputs: int) -> None:
    """The result does not depend on how the input is split, and the parser holds no more than its limit."""
    rng = random.Random(inputs)
    for _ in range(inputs):
        words = [*FRAGMENTS, rng.randbytes(rng.randrange(300))]
        pipeline = b"".join(pack(*rng.choices(words, k=rng.randint(1, 4))) for _ in range(3))
        gets = b"".join(pack("GET", rng.choice([*words, *"abcdefgh" * 8])) for _ in range(rng.choice([1, 1, 3, 9, 20])))
        data = bytearray(rng.choice([pipeline, pipeline, gets, gets + pipeline]))
        for _ in range(rng.randrange(4)):
            start = rng.randrange(len(data) + 1)
            data[start : start + rng.randrange(3)] = rng.choice([*FRAGMENTS, b"PING\r\n", b"\n" * 8, rng.randbytes(1)])

        whole = parse(bytes(data), len(data))
        assert whole[0] == parse_naively(bytes(data)), data
        assert parse(bytes(data), rng.randint(1, 20)) == whole, data


@pytest.mark.parametrize("header", [b"*100000000\r\n", b"*1\r\n$100000000\r\n", b"*1\r\n*1\r\n", b"*" + b"1" * 11])
def test_a_header_is_refused_before_anything_is_allocated(header: bytes) -> None:
    """The parser does not wait for the announced data."""
    tracemalloc.start()
    _, is_refused = parse(header, len(header))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert is_refused
    assert peak_bytes < 1 << 20


def test_a_pattern_with_many_stars_does_not_backtrack() -> None:
    """A naive translation would not end before the timeout of the test."""
    assert not Pattern(b"*a" * 200 + b"*b").matches(b"a" * 60_000)


def test_a_pattern_is_refused_only_where_it_would_cost_much() -> None:
    """Only a section between two stars is compared at each position of a key."""
    long_name = b"a" * 65_000
    assert not Pattern(b"*" + b"?" * 1020 + b"b").matches(long_name)

    costly = Pattern(b"*" + b"?" * 1020 + b"b*")
    assert costly.matches(b"a" * 1500 + b"b")
    with pytest.raises(RequestError, match="costs too much"):
        costly.matches(long_name)

"""The interfaces that a shell uses. Each time includes the start of the program."""

import json
import os
import subprocess
import sys
from itertools import islice
from pathlib import Path

import msgspec

from bench.interfaces.jobs import Job
from bench.interfaces.libraries import build_puts, to_name
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST


class _Program:
    """A program that runs without the user's variables, except for the place of Python's compiled files."""

    def __init__(self, command: list[str], **variables: str) -> None:
        self._command = command
        self._variables = {
            name: value for name, value in os.environ.items() if name == "PYTHONPYCACHEPREFIX"
        } | variables

    def _run(self, *arguments: str, stdin: str = "") -> list[str]:
        """Return the lines that the program prints."""
        command = [*self._command, *arguments]
        result = subprocess.run(command, input=stdin, env=self._variables, text=True, capture_output=True, check=True)
        return result.stdout.splitlines()

    def _follow(self, *arguments: str, lines: int) -> int:
        """Stop a program that never ends after it has printed this many lines, and return their number."""
        with subprocess.Popen([*self._command, *arguments], env=self._variables, stdout=subprocess.PIPE) as process:
            try:
                return len(list(islice(process.stdout or (), lines)))
            finally:
                process.kill()


class Kvctl(_Program):
    """The `kvctl` beside this Python."""

    def __init__(self, url: str) -> None:
        super().__init__([str(Path(sys.executable).with_name("kvctl"))], KVCORE_URL=url)

    def get(self, job: Job) -> int:
        return len(self._run("get", job.keys[0]))

    def put(self, job: Job) -> None:
        self._run("put", "--json-value", job.keys[0], job.value)

    def increment(self, job: Job) -> None:
        self._run("increment", job.keys[0])

    def transaction(self, job: Job) -> None:
        self._run("batch", "-", "--atomic", stdin=_to_lines(build_puts(job.keys, job.value)))

    def list_keys(self, job: Job) -> int:
        return len(self._run("list", job.prefix))

    def delete_prefix(self, job: Job) -> None:
        self._run("delete", "--prefix", job.prefix, "--yes")

    def export(self, job: Job) -> int:
        return len(self._run("export", job.prefix))

    def import_keys(self, job: Job) -> None:
        self._run("import", "-", stdin=_to_lines([{"key": key, "value": msgspec.Raw(job.value)} for key in job.keys]))

    def watch(self, job: Job) -> int:
        return self._follow("watch", job.prefix, "--values", "--after", job.cursor, lines=job.count)


def _to_lines(documents: list[dict[str, object]]) -> str:
    return msgspec.json.Encoder().encode_lines(documents).decode()


class Etcdctl(_Program):
    """etcdctl, which has no increment and no import. It is its own `Store`."""

    def __init__(self, url: str) -> None:
        super().__init__([find_executable("etcdctl", package="etcd-client"), f"--endpoints={url}"])

    def begin(self, job: Job) -> None:
        (line,) = self._run("get", job.prefix, "--write-out=json")
        job.cursor = str(json.loads(line)["header"]["revision"] + 1)

    def fill(self, job: Job) -> None:
        for keys in job.pages:
            # A transaction has three paragraphs: conditions, operations, and the operations for a failed condition.
            self._run("txn", stdin="\n" + "".join(f"put -- {key} {job.value}\n" for key in keys) + "\n\n")

    def get(self, job: Job) -> int:
        return len(self._run("get", job.keys[0], "--print-value-only"))

    def put(self, job: Job) -> None:
        self._run("put", job.keys[0], job.value)

    def list_keys(self, job: Job) -> int:
        return len(self._run("get", "--prefix", job.prefix, "--keys-only")) // 2

    def delete_prefix(self, job: Job) -> None:
        self._run("del", "--prefix", job.prefix)

    def export(self, job: Job) -> int:
        return len(self._run("get", "--prefix", job.prefix)) // 2

    def watch(self, job: Job) -> int:
        return self._follow("watch", "--prefix", job.prefix, f"--rev={job.cursor}", lines=3 * job.count) // 3

    transaction = fill


class RedisCli(_Program):
    """redis-cli, on Redis or on the Redis port. On Redis, it is its own `Store`."""

    def __init__(self, port: int) -> None:
        super().__init__([find_executable("redis-cli", package="redis-tools"), "-h", HOST, "-p", str(port)])

    def begin(self, _: Job) -> None:
        self._run("FLUSHDB")  # a listing of Redis visits all keys

    def get(self, job: Job) -> int:
        return sum(map(bool, self._run("GET", to_name(job.keys[0]))))

    def put(self, job: Job) -> None:
        self._run("SET", to_name(job.keys[0]), job.value)

    def increment(self, job: Job) -> None:
        self._run("INCR", to_name(job.keys[0]))

    def transaction(self, job: Job) -> None:
        sets = "".join(f"SET {to_name(key)} '{job.value}'\n" for key in job.keys)
        self._run(stdin=f"MULTI\n{sets}EXEC\n")

    def list_keys(self, job: Job) -> int:
        return len(self._run("--scan", "--pattern", f"{to_name(job.prefix)}*", "--count", "1000"))

    def import_keys(self, job: Job) -> None:
        self._run("--pipe", stdin="".join(_to_resp("SET", to_name(key), job.value) for key in job.keys))

    fill = import_keys


def _to_resp(*words: str) -> str:
    """Return a command of ASCII words in the Redis protocol."""
    return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

"""What users of redis-cli and etcdctl type. It is translated if its meaning is certain, and gets a hint otherwise."""

from __future__ import annotations

import re
import shlex
from typing import Any, Final

from kvcore.cli._output import print_message

__all__ = (
    "COMMAND_HINTS",
    "OPTION_HINTS",
    "SYNONYMS",
    "hint_at_pattern",
    "hint_at_prefix",
    "refuse_host_option",
    "translate_command",
    "translate_set_options",
)

SYNONYMS: Final = {
    "set": "put",
    "setnx": "put --if-none-match",
    "mget": "get",
    "del": "delete",
    "rm": "delete",
    "unlink": "delete",
    "ls": "list",
    "keys": "list",
    "dbsize": "list --count",
    "incr": "increment",
    "incrby": "increment",
    "ping": "health",
}
"""Other names of commands. The help does not list them."""


def _by_word(hints: dict[str, str]) -> dict[str, str]:
    return {word: hint for words, hint in hints.items() for word in words.split()}


COMMAND_HINTS: Final = _by_word(
    {
        "exists": "Use `kvctl get KEY --head`. Its exit code is 3 if the key does not exist.",
        "ttl pttl expiretime type strlen": "`kvctl get KEY --head` prints the expiry, media type and size.",
        "setex psetex": "Use `kvctl put KEY VALUE --ttl SECONDS`.",
        "persist": "Use `kvctl expire KEY never`.",
        "pexpire expireat lease": "Use `kvctl put KEY VALUE --ttl SECONDS` or `kvctl expire KEY SECONDS`.",
        "decr decrby": "Use `kvctl increment KEY -1`, or another negative amount.",
        "scan": "Use `kvctl list PREFIX --limit N`.",
        "count": "Use `kvctl list PREFIX --count`.",
        "flushall flushdb": "To delete ALL keys, use `kvctl delete --prefix ''`.",
        "mset": "Use `kvctl batch FILE` to write many keys.",
        "multi exec txn": "Use `kvctl batch FILE --atomic`.",
        "hset hmset hdel": "Use `kvctl merge KEY PATCH` to change members of a JSON value.",
        "hget hgetall": "Use `kvctl get KEY`, which prints the whole JSON value.",
        "monitor subscribe psubscribe": "Use `kvctl watch PREFIX`.",
        "info endpoint member": "Use `kvctl status` or `kvctl health`.",
        "save bgsave snapshot": "Use `kvctl export --output FILE`.",
        "auth user role": "Set a token with KVCORE_TOKEN or --token-file. `kvctl token create` makes one.",
        "elect": "Use `kvctl lock NAME -- COMMAND`.",
        "help": "Use `kvctl --help` or `kvctl COMMAND --help`.",
    }
)

_URL_HINT: Final = "Name one node with --url HOST:PORT, or set KVCORE_URL."
OPTION_HINTS: Final = _by_word(
    {
        "-p -u --host --port --endpoint --endpoints": _URL_HINT,
        "-a --pass --password --user --token": "Set a token with KVCORE_TOKEN or --token-file.",
        "-n": "kvcore has no numbered databases: use key prefixes.",
        "-x": "Use `kvctl put KEY --file -` to read the value from standard input.",
        "-w --write-out": "Use --json.",
        "--tls --cacert": "Use --url https://HOST, and --ca-file or SSL_CERT_FILE for the certificate of your CA.",
        "--cert": "Use --client-cert-file and --client-key-file.",
        "--scan --pattern --keys-only": "Use `kvctl list PREFIX`.",
        "--count-only": "Use `kvctl list PREFIX --count`.",
        "--from-key": "`kvctl list --start KEY --end KEY` lists a range.",
        "--print-value-only": "`kvctl get KEY` prints only the value.",
        "-r -R -rf --recurse --recursive": "Use --prefix TEXT for all keys that begin with TEXT.",
        "-f --force": "Use --yes to delete a prefix without confirmation.",
        "--lease --ex": "Use --ttl SECONDS.",
        "--rev --revision": "`kvctl history KEY` lists the versions, and `kvctl get KEY --version VERSION` prints one.",
        "--nx": "Use --if-none-match.",
    }
)

_PREFIX_PATTERN: Final = re.compile(r"(?!--)([^*?\[\\]*)\*")
_SET_OPTIONS: Final = {"NX": ("--if-none-match",), "XX": ("--if-match", "*")}


def translate_command(ctx: Any, name: str, args: list[str]) -> list[str]:
    """Return the command line for a name in `SYNONYMS` and its arguments. Fail if `keys` has no simple pattern."""
    if name == "keys" and args != ["--help"]:
        match = _PREFIX_PATTERN.fullmatch(args[0] if args else "*")
        if match is None:
            ctx.fail("`keys` needs a pattern such as 'user:*' as its first argument. Or use `kvctl list PREFIX`.")
        else:
            args = [match[1], *args[1:]]
    return [*SYNONYMS[name].split(), *args]


def translate_set_options(ctx: Any, words: list[str]) -> list[str]:
    """Return the options of `put` for the words after the value of Redis's SET. Fail if one has no equivalent."""
    options: list[str] = []
    rest = iter(words)
    for word in map(str.upper, rest):
        if word in _SET_OPTIONS:
            options += _SET_OPTIONS[word]
        elif word == "EX" and (seconds := next(rest, None)):
            options += ["--ttl", seconds]
        else:
            hint = OPTION_HINTS.get(word.lower(), "Quote a value that has spaces. For an expiry, use --ttl SECONDS.")
            ctx.fail(f"There are arguments after KEY and VALUE. {hint}")
    return options


def refuse_host_option(ctx: Any, following: str) -> None:
    """Fail if the word after -h can be a host. Printing the help with exit code 0 would look like success."""
    if following and not following.startswith("-"):
        ctx.fail(f"-h prints the help. {_URL_HINT}")


def hint_at_pattern(text: str) -> None:
    """Print a hint if a key or a prefix looks like a pattern.

    It is never used as one, because keys can contain a `*`.
    """
    if match := re.search(r"[*?]|\[.+\]", text):
        prefix = text[: match.start()]
        print_message(f"{text!r} is not a pattern. For all keys that begin with {prefix!r}, use --prefix {prefix!r}")


def hint_at_prefix(key: str) -> None:
    """Print a hint if a key that does not exist looks like a folder or a pattern."""
    if key.endswith(("/", ":")):
        print_message(f"for all keys that begin with {key!r}, use --prefix {shlex.quote(key)}")
    else:
        hint_at_pattern(key)

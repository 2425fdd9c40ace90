"""Uses the client and every command of kvctl against the node at KVCORE_URL, with only the extra `cli` installed.

`test_install.py` runs this script. What Windows lacks is removed first, so that any use of it fails.
"""

import asyncio
import os
import select
import signal
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from typer.main import get_command
from typer.testing import CliRunner

REMOTE_COMMANDS = (
    "--version",
    "list",
    "health",
    "status",
    "doctor",
    "cache stats",
    "cache clear --yes",
    "queue stats",
    "dead-letters list",
    "dead-letters replay --all",
    "purge",
    "batch operations.jsonl",
    "export --output keys.jsonl.zst",
    "cp greeting copy",
    "mv --prefix copy moved --overwrite",
    "list -l",
    "delete greeting moved",
    "import keys.jsonl.zst --dry-run",
    "import keys.jsonl.zst",
)
EXTRA_BY_SERVER_COMMAND = {
    "serve": "embedded",
    "serve --profile memory": "server",
    "serve --store postgres://db/shop": "postgres",
    "serve --cache redis://cache": "production",
    "serve --queue amqp://queue": "production",
    "serve --profile memory --set auth.mode=jwt": "jwt",
    "serve --profile memory --set tracing.exporter=otel": "otel",
    "worker --profile production": "production",
    "doctor --profile embedded": "embedded",
    "store migrate": "embedded",
    "store accept --yes": "embedded",
    "store forget audit --yes": "embedded",
    "config show": "embedded",
    "config check": "embedded",
    "config init": "embedded",
    "token create reports --scope read --file tokens.toml": "embedded",
    "token list --file tokens.toml": "embedded",
    "token revoke reports --file tokens.toml": "embedded",
    "sqlite check": "embedded",
    "sqlite backup copy.db": "embedded",
    "sqlite restore copy.db": "embedded",
}


def imitate_windows() -> None:
    """Remove the modules and functions that only POSIX has."""
    missing_modules: dict[str, Any] = dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios"))
    sys.modules.update(missing_modules)
    for module, names in (
        (os, "environb chown fchmod fchown fork getuid"),
        (select, "poll"),
        (signal, "SIGHUP SIGPIPE"),
    ):
        for name in names.split():
            delattr(module, name)
    # Only here: other libraries would try to load DLLs.
    vars(import_module("kvcore.cli.files"))["sys"] = SimpleNamespace(platform="win32")


def kvctl(command: str, exit_code: int = 0) -> str:
    """Run a command, check its exit code, and return its stdout and stderr."""
    result = CliRunner().invoke(import_module("kvcore.cli._app").app, command, catch_exceptions=False)
    assert result.exit_code == exit_code, f"{command}: {result.exit_code} {result.output}"
    return result.output


def check_help(command: Any) -> None:
    """Build the help of a command and of all its subcommands."""
    context = command.context_class(command, info_name=command.name)
    assert "Usage:" in command.get_help(context)
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        check_help(command.get_command(context, name))


async def check_async_client(url: str) -> None:
    """Write and read a key. kvctl covers the other client."""
    async with import_module("kvcore.client").AsyncClient(url) as client:
        await client.put("numbers", [1, 2])
        assert (await client.get("numbers")).json() == [1, 2]


def main() -> None:
    """Run all checks."""
    imitate_windows()
    url = os.environ["KVCORE_URL"]
    check_help(get_command(import_module("kvcore.cli._app").app))
    assert '"broken":[]' in "".join(kvctl("plugins --json").split())
    assert "--typo" in kvctl("get --typo", 2)
    kvctl("put greeting hello --ack stored")
    Path("operations.jsonl").write_text('{"op": "get", "key": "greeting"}\n')
    Path("cursor").touch()
    kvctl("watch --after beginning --cursor-file cursor --exec 'echo $KV_KEY >changed; false'", 1)
    assert Path("changed").read_text() == "greeting\n"
    for command in (*REMOTE_COMMANDS, f"doctor --url {url}"):
        kvctl(command)
    assert kvctl("get greeting") == "hello\n"
    assert "pip install 'kvcore[redis]'" in kvctl("import redis://cache", 1)
    asyncio.run(check_async_client(url))
    for command, extra in EXTRA_BY_SERVER_COMMAND.items():
        output = kvctl(command, 1)
        assert f"pip install 'kvcore[{extra}]'" in output, f"{command}: {output}"
        assert output.startswith("kvctl: the server is not installed"), f"{command}: {output}"


if __name__ == "__main__":
    main()

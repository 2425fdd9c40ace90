"""kvctl treats files as Unix tools do. A shell runs the commands, so that pipes and descriptors are real."""

import json
import os
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client

Shell = Callable[[str], None]
ETCD = '{"header":{},"kvs":[{"key":"ZXRjZA==","create_revision":1,"mod_revision":1,"version":1,"value":"MQ=="}]'

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.fixture
def shell(embedded: NodeProcess, key: str, tmp_path: Path) -> Shell:
    """Return a function that runs a script, all of whose commands must succeed. The key $KEY has the value "tea"."""
    with Client(embedded.url) as client:
        client.put(key, "tea", ack="stored")
    start = """set -exo pipefail
        fails() { "$@" 2>error && return 1; test $? = 1 && ! grep Traceback error; }
    """

    def run(script: str) -> None:
        environment = os.environ | {"KVCORE_URL": embedded.url, "KEY": key}
        command = ["bash", "-c", start + script]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=240, check=False)
        assert result.returncode == 0, result.stderr.decode()

    return run


@pytest.mark.parametrize("command", ['kvctl export --prefix "$KEY" -o', 'kvctl get "$KEY" -o'])
def test_output_goes_through_pipes_and_links(shell: Shell, command: str) -> None:
    """No name is replaced by another file, and nothing but the data goes to stdout."""
    shell(f"""
        mkfifo pipe; timeout 30 cat pipe >piped & {command} pipe; wait; test -p pipe; grep tea piped
        touch target; chmod 640 target; ln -s target link; {command} link
        test -L link; cmp piped target; test "$(find target -perm 640)"
        : >target; ln target hard; {command} target; cmp piped hard
        echo first >log; {command} /dev/stdout >>log; cmp log <(echo first; cat piped)
        {command} /dev/fd/3 3>&1 >/dev/null | cmp piped
        fails {command} .
    """)


def test_a_compressed_export_can_go_to_stdout(shell: Shell) -> None:
    """The summary must not follow the compressed data."""
    shell('ln -s /dev/stdout out.gz; kvctl export --prefix "$KEY" -o out.gz | gunzip | grep tea')


def test_input_comes_from_pipes(shell: Shell) -> None:
    """Each input is read once, and failed entries can go to a pipe."""
    shell("""
        kvctl put "$KEY" --file <(echo milk) --token-file <(echo any); kvctl get "$KEY" | grep milk
        echo '{"key": "piped", "value": 1}' >keys; kvctl import /dev/stdin <keys; test "$(ls)" = keys
        fails kvctl import <(cat keys; echo broken) --failed /dev/fd/3 3>&1 >/dev/null | grep broken
        kvctl config show --config <(echo 'http.port = 9123') | grep 9123
        kvctl config init /dev/stdout | kvctl config check --config /dev/stdin
    """)


def test_state_files_stay_links(shell: Shell) -> None:
    """A link to a token file or to a cursor is followed. A pipe cannot be edited."""
    shell("""
        ln -s tokens link; kvctl token create ada --scope read --file link; test -L link
        kvctl token list --file <(cat tokens) | grep ada
        mkfifo pipe; fails kvctl token revoke ada --file pipe
        ln -s cursor position; fails kvctl watch "$KEY" --cursor-file position --after beginning --exec false
        test -L position; test -s cursor
    """)


def test_an_incomplete_input_is_a_failure(shell: Shell) -> None:
    """The input is cut off, or says that keys are missing."""
    shell(f"""
        echo '{ETCD},"count":1}}' | kvctl import -
        echo '{ETCD},"more":true,"count":2}}' | fails kvctl import - --failed /dev/null
        echo '{{"header":{{}},"count":2}}' | fails kvctl import -
        kvctl export --prefix "$KEY" >keys.part; fails kvctl import keys.part
        for n in $(seq 5000); do echo '{{"op": "get", "key": "'$n'"}}'; done | gzip >whole
        head -c -8 whole | fails kvctl batch - >/dev/null
    """)


def test_a_read_only_mount_can_be_imported(shell: Shell) -> None:
    """Failed entries go to the current folder, or to stderr if that is read-only too."""
    if subprocess.run(["sh", "-c", "unshare -rm true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create a mount namespace (as root, in another clone: ./test.sh all)")
    shell("""
        mkdir backups; kvctl export --prefix "$KEY" >backups/good; cat backups/good <(echo broken) >backups/bad
        unshare -rm bash -ec 'mount --bind backups backups; mount -o remount,bind,ro backups
            kvctl import backups/good --dry-run; kvctl import backups/good; ! kvctl import backups/bad
            cd backups; kvctl import good; kvctl import bad 2>&1 | grep failed_line'
        grep broken bad.failed.jsonl
    """)


@pytest.mark.parametrize(
    "redirection", ["/dev/stderr 2>log", "/dev/fd/2 2>log", "log 2>log", "- >log", "/dev/stderr 2>&1 | cat >log"]
)
def test_no_message_overwrites_a_failed_entry(shell: Shell, redirection: str) -> None:
    """The failed entries share a file with the messages."""
    shell(f"""
        kvctl export --prefix "$KEY" | cat - <(echo broken; echo broken) >bad
        ! kvctl import bad --failed {redirection}
        test "$(grep -c '^{{"failed_line".*}}$' log)" = 2
    """)


def test_an_import_needs_no_stderr(shell: Shell) -> None:
    """The failed entries must not go to the file or the connection that gets the free descriptor."""
    shell("""
        kvctl export --prefix "$KEY" | cat - <(echo broken) >bad; cp bad before
        ! kvctl import bad --failed /dev/stderr --json >summary 2>&-
        grep '"written": *1' summary; cmp bad before
    """)


def test_failed_entries_can_go_to_a_socket(embedded: NodeProcess, key: str) -> None:
    """The stderr of a systemd service is a socket, which cannot be opened by its name."""
    entries = json.dumps({"key": key, "value": 1}).encode() + b"\nbroken\n"
    command = ["kvctl", "import", "-", "--failed", "/dev/stderr", "--url", embedded.url]

    journal, stderr = socket.socketpair()
    with journal, stderr:
        subprocess.run(command, input=entries, stdout=subprocess.DEVNULL, stderr=stderr.fileno(), check=False)
        assert journal.recv(1000).startswith(b'{"failed_line": 2')

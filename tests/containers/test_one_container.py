"""Each block of docs/deploy/container.md, pasted twice."""

import re
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from tests.containers.stack import REPOSITORY, Stack

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PAGE = (REPOSITORY / "docs/deploy/container.md").read_text(encoding="utf-8")
START, GREET, BACK_UP, RESTORE, UPDATE = re.findall(r"(?s)```console\n(.*?)```", PAGE)
_COMMIT = "git -c user.name=test -c user.email=test@example.com commit --quiet --message=change"


class Terminal:
    """A shell in a clone, which keeps its variables. Its container, image, volume and port are not the user's own."""

    def __init__(self, folder: Path) -> None:
        self.name = f"kvcore-test-{secrets.token_hex(4)}"
        self.port = free_port()
        self.origin = Stack(folder)
        self.origin.check(f"git init --quiet; git add .; {_COMMIT}; git clone --quiet . ../clone; touch ../variables")

    def paste(self, block: str, *, times: int = 1) -> str:
        """Run a block, whose last command must succeed, and return what it prints."""
        block = re.sub(r"(?<= )kvcore(?=[\s:]|-data|$)", self.name, block)
        block = block.replace("127.0.0.1:8000", f"127.0.0.1:{self.port}")
        script = f"""
            set +e; cd ../clone; . ../variables; export DOCKER_CONFIG="${{DOCKER_CONFIG:-$HOME/.docker}}" HOME=..
            {block}
            status=$?; echo "export KVCORE_TOKEN='$KVCORE_TOKEN'; backup='$backup'" >../variables; exit $status
        """
        return [self.origin.check(script) for _ in range(times)][-1]

    def kvctl(self, arguments: str) -> str:
        """Wait until the image's health check passes, and run a command in the container."""
        check = f"docker exec {self.name} python -I /opt/kvcore/is_ready.py"
        wait_until(lambda: not self.origin.run(check).returncode, timeout_s=120, what="the node is ready")
        return self.paste(f"docker exec -e KVCORE_TOKEN kvcore kvctl {arguments}")


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """Yield a terminal, and remove what it has created in the engine."""
    terminal = Terminal(tmp_path)
    yield terminal
    terminal.paste("docker rm --force kvcore ; docker volume rm kvcore-data; docker rmi kvcore ; true")


def test_a_key_survives_the_removal_the_update_and_the_restore(terminal: Terminal) -> None:
    """The second start is refused, because the container exists, and it changes nothing."""
    terminal.paste(START)
    terminal.paste(f"{START} test $? = 125")
    terminal.kvctl("health")
    assert terminal.paste(GREET, times=2).endswith('{"data":{"value":"hello"}}')

    terminal.paste("docker rm --force kvcore")
    terminal.paste(START)
    assert "hello" in terminal.kvctl("get greeting")

    terminal.paste(BACK_UP, times=2)
    terminal.origin.check(f"echo '# updated' >>kvcore/__init__.py; git add .; {_COMMIT}")
    terminal.paste(UPDATE, times=2)
    assert "hello" in terminal.kvctl("get greeting")
    terminal.paste("docker exec kvcore sh -c 'grep updated /opt/kvcore/lib/*/site-packages/kvcore/__init__.py'")

    terminal.kvctl("put greeting changed")
    terminal.paste(RESTORE, times=2)
    assert "hello" in terminal.kvctl("get greeting")

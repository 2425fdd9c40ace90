"""First starts that fail, and the choice of the database. Each test has a new stack."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.containers.stack import Stack

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.fixture
def new_stack(tmp_path: Path) -> Iterator[Stack]:
    """Provide a clone that has not been started."""
    stack = Stack(tmp_path, project="kvcore-new", network="172.30.80")
    yield stack
    stack.run("./start.sh production down --volumes")


@pytest.mark.parametrize("job", ["migrate", "smoke-test"])
def test_postgres_works_after_a_failure(new_stack: Stack, job: str) -> None:
    """The script shows the job's log, and a command that works. By the smoke test, nodes have claimed the queues."""
    overlay = new_stack.folder / "deploy/compose/docker-compose.cockroach.yml"
    text = overlay.read_text().replace("services:\n", "services:\n  smoke-test:\n    restart: 'no'\n")
    overlay.write_text(text.replace(f"  {job}:\n", f"  {job}:\n    entrypoint: [sh, -c, 'echo the cause; exit 1']\n"))

    result = new_stack.run("./start.sh production")
    assert result.returncode == 1
    assert re.search(r"the cause\n+start.sh: the (job migrate|test) failed", result.stderr), result.stderr[-4000:]
    assert "instead of CockroachDB: ./start.sh production --postgres\n" in result.stderr
    assert "nginx" not in new_stack.containers().values()

    assert "old settings" not in new_stack.start("--postgres")
    assert json.loads(new_stack.paste_commands())["data"]["value"] == "bar"
    assert "kvcore-new-cockroach" not in new_stack.check("docker ps --all --format '{{.Names}}'")


def test_compose_alone_refuses_another_database(new_stack: Stack) -> None:
    """The command in the log brings the nodes back. The script then finds the right one of the two databases."""
    new_stack.check("KVCORE_DATABASE=postgres docker compose up -d")
    assert new_stack.run("docker compose up -d").returncode == 1
    assert "api-1" not in new_stack.containers().values()

    log = new_stack.check("docker compose logs setup")
    ((setting, command),) = re.findall(r"Set (\S+) in .env, and run: (.*)", log)
    new_stack.check(f"{setting} {command}")

    assert "old settings" not in new_stack.start()
    assert "KVCORE_DATABASE=postgres" in (new_stack.folder / ".env").read_text()

"""The code of docs/recipes.md on real nodes."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client, Put
from tests.support.fake_node import kvctl

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/recipes.md"
PREFIX = "recipe/"
WORDS = ("old", "new")

Read = Callable[[], dict[str, str]]
"""Returns what a recipe holds, by the keys without their prefix."""


class StoppedError(Exception):
    """Ends a recipe at its next request."""


def load_recipe(heading: str) -> dict[str, Any]:
    """Run the code under a heading, and return what it defines."""
    [code] = re.findall(rf"## {heading}\n.*?```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    namespace: dict[str, Any] = {}
    exec(code, namespace)  # noqa: S102 - our own documentation
    return namespace


def start(function: Callable[..., None], *arguments: object) -> None:
    """Run a recipe in a thread."""

    def run() -> None:
        with suppress(StoppedError):
            function(*arguments)

    threading.Thread(target=run, daemon=True).start()


class Recipes:
    """Starts the recipes, and passes their requests to `node`, as a load balancer would."""

    node: NodeProcess

    def __init__(self, target: Client, folder: Path) -> None:
        self.target = target
        self.folder = folder
        self.cursors: list[str] = []

    @contextmanager
    def run(self, name: str) -> Iterator[Read]:
        stopping, stopped = threading.Event(), threading.Event()

        def route(request: httpx.Request) -> None:
            if stopping.is_set():
                stopped.set()
                raise StoppedError
            self.cursors.append(request.url.params["after"])
            # Small pages make a listing take several, and short waits let the recipe stop soon.
            params = request.url.params.merge({"limit": 2, "wait": min(int(request.url.params["wait"]), 1)})
            request.url = request.url.copy_with(port=self.node.port, params=params)

        self.cursors.clear()
        with httpx.Client(event_hooks={"request": [route]}, trust_env=False) as http:
            try:
                yield getattr(self, name)(Client(self.node.url, http=http))
            finally:
                stopping.set()
                assert stopped.wait(60)

    def config(self, client: Client) -> Read:
        applied: list[dict[str, str]] = [{}]
        start(load_recipe("Reload configuration")["follow_config"], client, PREFIX, applied.append)
        return lambda: dict(applied[-1])

    def copy(self, client: Client) -> Read:
        copy = load_recipe("Keep a local copy in a dict")["LocalCopy"](client, PREFIX)
        return lambda: {name: value.json() for name in "abcdez" if (value := copy.get(PREFIX + name))}

    def mirror(self, client: Client) -> Read:
        start(load_recipe("Copy into another kvcore")["mirror"], client, self.target, PREFIX, "cursors/recipe")
        return lambda: {item.key[-1]: item.value.json() for item in self.target.keys(PREFIX, values=True) if item.value}

    def index(self, client: Client) -> Read:
        code, path = load_recipe("Feed a search index"), self.folder / "index.db"
        start(code["feed_index"], client, PREFIX, path)
        wait_until(lambda: bool(self.cursors), timeout_s=60, what="the tables")
        return lambda: {key[-1]: word for word in reversed(WORDS) for key in code["search"](path, word)}


def expect(read: Read, **expected: str) -> None:
    """Wait until a recipe holds these values and no others. The last key, `z`, must never vanish in between."""

    def matches() -> bool:
        actual = read()
        assert actual.pop("z") == "old"
        return actual == expected

    wait_until(matches, timeout_s=30, what=str(expected))


@pytest.mark.parametrize("name", ["config", "copy", "mirror", "index"])
def test_a_recipe_follows_the_store(name: str, embedded: NodeProcess, tmp_path: Path) -> None:
    """It is right after writes, deletes, expiry, its own restart, a crash of the node, and a restored backup."""
    path, backup = tmp_path / "kvcore.db", tmp_path / "backup.db"
    settings = {"store.sqlite.path": str(path)}
    with Client(embedded.url) as target, running_node(settings) as node, Client(node.url) as source:
        recipes = Recipes(target, tmp_path)
        recipes.node = node
        source.batch(Put(PREFIX + key, "old") for key in "abcz")
        source.put("other/e", "old")
        assert kvctl("sqlite", "backup", backup, "--path", path).exit_code == 0
        with recipes.run(name) as read:
            wait_until(lambda: "z" in read(), timeout_s=30, what="the first copy")
            expect(read, a="old", b="old", c="old")
            source.put(PREFIX + "a", "new", ttl_s=3600)
            source.delete(PREFIX + "b")
            source.put(PREFIX + "c", "new", ttl_s=1)
            expect(read, a="new")

        source.put(PREFIX + "a", "old", ttl_s=1)
        source.put(PREFIX + "d", "new")
        wait_until(lambda: source.get(PREFIX + "a") is None, timeout_s=30, what="the expiry")
        with recipes.run(name) as read:
            wait_until(lambda: "z" in read(), timeout_s=30, what="the restart")
            expect(read, d="new")
            assert ("beginning" in recipes.cursors) == (name in ("config", "copy"))

            node.kill()
            with running_node(settings) as node, Client(node.url) as source:
                source.put(PREFIX + "e", "new")
                recipes.node = node
                expect(read, d="new", e="new")

            assert kvctl("sqlite", "restore", backup, "--path", path).exit_code == 0
            with running_node(settings) as recipes.node:
                expect(read, a="old", b="old", c="old")

"""The code of docs/use/recipes.md on real nodes."""

import re
import secrets
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client, Lock, Put
from kvcore.contrib.django import KvcoreCache
from tests.support.fake_node import FakeTransport
from tests.support.intercepting_proxy import Forward, intercepting_proxy
from tests.support.kvctl import kvctl

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/use/recipes.md"
PREFIX = "recipe/"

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

    def __init__(self, target: Client) -> None:
        self.target = target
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
                yield getattr(self, name)(Client(self.node.url, transport=partial(FakeTransport, http.send)))
            finally:
                stopping.set()
                assert stopped.wait(60)

    def replicate(self, client: Client) -> Read:
        start(load_recipe("Copy into another kvcore")["replicate"], client, self.target, PREFIX, "cursors/recipe")
        return lambda: {item.key[-1]: item.value.json() for item in self.target.keys(PREFIX, values=True) if item.value}

    def config(self, client: Client) -> Read:
        config = load_recipe("Reload configuration")["open_config"](client, PREFIX)
        return lambda: {key.removeprefix(PREFIX): value for key, value in config.items()}


def expect(read: Read, **expected: str) -> None:
    """Wait until a recipe holds these values and no others. The last key, `z`, must never vanish in between."""

    def matches() -> bool:
        actual = read()
        assert actual.pop("z") == "old"
        return actual == expected

    wait_until(matches, timeout_s=30, what=str(expected))


@pytest.mark.parametrize("name", ["config", "replicate"])
def test_a_recipe_follows_the_store(name: str, embedded: NodeProcess, tmp_path: Path) -> None:
    """It is right after writes, deletes, expiry, its own restart, a crash of the node, and a restored backup."""
    path, backup = tmp_path / "kvcore.db", tmp_path / "backup.db"
    settings = {"store.sqlite.path": str(path)}
    with Client(embedded.url) as target, running_node(settings) as node, Client(node.url) as source:
        recipes = Recipes(target)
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
            assert ("beginning" in recipes.cursors) == (name == "config")

            node.kill()
            with running_node(settings) as node, Client(node.url) as source:
                source.put(PREFIX + "e", "new")
                recipes.node = node
                expect(read, d="new", e="new")

            assert kvctl("sqlite", "restore", backup, "--path", path).exit_code == 0
            with running_node(settings) as recipes.node:
                expect(read, a="old", b="old", c="old")


def test_the_configuration_gives_an_address(embedded: NodeProcess) -> None:
    """A missing setting has its default."""
    recipe = load_recipe("Reload configuration")
    with Client(embedded.url) as client:
        client.put("config/host", "db")
        assert recipe["get_database"](recipe["open_config"](client)) == "db:5432"


def test_a_device_joins_moves_and_leaves(embedded: NodeProcess, capsys: pytest.CaptureFixture[str]) -> None:
    """A beat from the same address is not reported."""
    recipe = load_recipe("See which devices are online")
    lines: list[str] = []

    def wait_for_lines(count: int) -> None:
        def has_them() -> bool:
            lines.extend(capsys.readouterr().out.split())
            return len(lines) >= 3 * count

        wait_until(has_them, timeout_s=20, what="the report")

    with Client(embedded.url) as client, recipe["open_fleet"](client) as fleet:
        for address, count in (("a", 1), ("a", 1), ("b", 2)):
            recipe["beat"](client, "7", address)
            wait_for_lines(count)
        assert len(fleet) == 1
        wait_for_lines(3)
        assert (lines[2::3], len(fleet)) == (["joined", "moved", "left"], 0)


def read_values(client: Client, prefix: str) -> dict[str, Any]:
    """Return the JSON values under a prefix, by the rest of their keys."""
    return {
        item.key.removeprefix(prefix): item.value and item.value.json() for item in client.keys(prefix, values=True)
    }


def test_an_order_takes_all_its_items_once_or_none(embedded: NodeProcess) -> None:
    """Six orders, each sent twice, compete for cups that cover three."""
    place_order = load_recipe("Sell stock")["place_order"]
    with Client(embedded.url) as client, ThreadPoolExecutor(6) as pool:
        client.put_many({"stock/shop/tea": 100, "stock/shop/cup": 7})
        items = {"shop/tea": 1, "shop/cup": 2}
        missing = pool.map(lambda number: place_order(client, f"shop/{number // 2}", items), range(12))
        assert sorted(missing) == [[]] * 6 + [["shop/cup"]] * 6
        assert read_values(client, "stock/shop/") == {"tea": 97, "cup": 1}


def test_a_hold_is_sold_or_given_back_once(embedded: NodeProcess) -> None:
    """Calls are repeated and overlap. A hold cannot be bought once its timer has expired."""
    recipe = load_recipe("Hold stock for ten minutes")
    report = load_recipe("Make a report that adds up")["report"]
    with Client(embedded.url) as client, ThreadPoolExecutor(4) as pool:
        hold, buy, release = (partial(recipe[name], client, "events/1") for name in ("hold", "buy", "release_expired"))
        client.put("events/1/free", 10)
        assert list(pool.map(hold, "aabb", [2, 2, 3, 3])) == [True] * 4
        assert hold("late", 4, ttl_s=1)
        assert not hold("c", 2)
        assert list(pool.map(buy, "aac")) == [True, True, False]
        assert hold("a", 2)

        wait_until(lambda: client.get("events/1/timers/late") is None, timeout_s=20, what="the expiry")
        assert not buy("late")
        list(pool.map(lambda _: release(), range(4)))
        assert report(client, "events/1") == {"free": 5, "held": 3, "sold": 2}


def test_a_report_adds_up_during_a_sale(embedded: NodeProcess) -> None:
    """The report needs several pages."""
    shop = load_recipe("Hold stock for ten minutes")
    report = load_recipe("Make a report that adds up")["report"]

    def sell(order_id: int) -> bool:
        return shop["hold"](client, "events/2", order_id, 1) and shop["buy"](client, "events/2", order_id)

    with Client(embedded.url) as client, ThreadPoolExecutor(2) as pool:
        client.put_many({"events/2/free": 300} | {f"events/2/sold/-{number}": 1 for number in range(2000)})
        sales = [pool.submit(sell, order_id) for order_id in range(300)]
        totals = set()
        while not sales[-1].done():
            totals.add(sum(report(client, "events/2").values()))
        assert all(sale.result() for sale in sales)
        assert totals == {2300}


def test_an_email_has_one_user(embedded: NodeProcess) -> None:
    """Concurrent changes leave no old address in the index."""
    set_email = load_recipe("Keep a unique index")["set_email"]
    with Client(embedded.url) as client, ThreadPoolExecutor(4) as pool:
        for prefix in ("users/", "emails/"):  # the examples of the documentation use them too
            client.delete_prefix(prefix)
        assert sum(pool.map(lambda user: set_email(client, user, "first"), "abcd")) == 1
        [winner] = read_values(client, "users/")
        assert all(pool.map(lambda email: set_email(client, winner, email), "wxyz"))
        assert read_values(client, "emails/") == {read_values(client, "users/")[winner]["email"]: winner}


def test_a_rate_is_limited_for_one_window(embedded: NodeProcess) -> None:
    """Refused calls are not counted, and do not extend it."""
    is_allowed = load_recipe("Limit a rate")["is_allowed"]
    with Client(embedded.url) as client, ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda _: is_allowed(client, "a", 3), range(8))) == 3
        assert client.get_json("rates/a") == 3
        assert is_allowed(client, "b", 1, 1)
        wait_until(lambda: is_allowed(client, "b", 1, 1), timeout_s=20, what="the next window")


def test_a_session_slides(embedded: NodeProcess) -> None:
    """A used session outlives an idle one, but not a logout."""
    recipe = load_recipe("Keep a session for 30 minutes")
    with Client(embedded.url) as client:
        used, idle = (recipe["log_in"](client, "ada", 2) for _ in range(2))
        recipe["load_session"](client, used)
        wait_until(lambda: client.get(f"sessions/{idle}") is None, timeout_s=20, what="the expiry")
        assert [recipe["load_session"](client, session) for session in (used, idle)] == ["ada", None]
        recipe["log_out"](client, used)
        assert recipe["load_session"](client, used) is None


@pytest.mark.parametrize("kind", ["recipe", "touch"])
def test_renewals_keep_no_copies_of_a_session(tmp_path: Path, kind: str) -> None:
    """A renewal also succeeds if its response is lost, and the session changes before the retry."""
    recipe = load_recipe("Keep a session for 30 minutes")
    database, data = tmp_path / "kvcore.db", secrets.token_hex(25_000)
    should_lose = threading.Event()

    def change_and_lose(_: httpx.Request, forward: Forward) -> httpx.Response | None:
        response = forward()
        if not should_lose.is_set():
            return response
        should_lose.clear()
        client.put(key, data[::-1], ack="stored")
        return None

    with (
        running_node({"profile": "embedded", "store.sqlite.path": str(database)}) as node,
        intercepting_proxy(node.url, change_and_lose) as url,
        Client(url) as client,
    ):
        if kind == "recipe":
            renew = partial(recipe["load_session"], client, recipe["log_in"](client, data))
        else:
            cache = KvcoreCache(url, {})
            cache.set("session", data, 1800)
            renew = partial(cache.touch, "session", 1800)
        key = next(client.keys()).key
        assert all(renew() for _ in range(100))
        should_lose.set()
        assert renew() == (data[::-1] if kind == "recipe" else True)
    assert database.stat().st_size < 20 * len(data)


def test_a_deposed_leader_is_replaced(embedded: NodeProcess) -> None:
    """It cannot commit, and becomes a candidate again."""
    lead = load_recipe("Elect a leader and find it")["lead"]
    tokens: list[str] = []

    def work(lock: Lock) -> None:
        tokens.append(lock.fencing_token)
        if len(tokens) == 1:
            client.delete("leaders/test")
        client.transaction([lock.check(), Put(f"terms/{lock.fencing_token}", 1)])
        raise StoppedError

    with Client(embedded.url) as client, ThreadPoolExecutor(2) as pool:
        for call in [pool.submit(lead, client, "test", "address", work, interval_s=0.01) for _ in range(2)]:
            assert isinstance(call.exception(30), StoppedError)
        assert len(tokens) == 3
        assert list(read_values(client, "terms/")) == tokens[1:]

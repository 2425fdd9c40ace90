"""Takes the pictures of the console in docs/images.

python -m scripts.docs.pictures           all of them, in about five minutes
python -m scripts.docs.pictures embedded  only those of one group

It needs Chromium, the font Inter, and for the cluster the servers of deploy.local.
Run nothing else meanwhile: the figures are real.
"""

import argparse
import json
import pickle
import random
import re
import string
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any, Final

import httpx
from playwright.sync_api import Browser, expect

from deploy.local.topology import Topology
from deploy.servers.nodes import running_node
from kvcore.client import Client, Put, Retries
from kvcore.errors import ForbiddenError, UnavailableError
from kvcore.node.auth.tokens import hash_token
from kvcore.wire.tokens import new_token
from tests.browser.console import Console
from tests.support.chromium import TIMEOUT_MS, running_chromium
from tests.support.poison_node import poison_node

IMAGES: Final = Path(__file__).parents[2] / "docs" / "images"
DESKTOP: Final[dict[str, Any]] = {"viewport": {"width": 1200, "height": 780}}
PHONE: Final[dict[str, Any]] = {"viewport": {"width": 390, "height": 780}, "is_mobile": True, "color_scheme": "dark"}
KEY: Final = "config/checkout/payments"
PAYMENTS: Final = {"provider": "card", "currencies": ["EUR", "USD"], "retry": {"attempts": 3, "backoff_ms": 250}}
VERSIONS: Final = (
    ("deploy", PAYMENTS | {"currencies": ["EUR"]}),
    ("checkout-team", PAYMENTS),
    ("on-call", None),
    ("deploy", PAYMENTS),
    ("checkout-team", PAYMENTS | {"currencies": ["EUR", "USD", "GBP"], "retry": {"attempts": 10, "backoff_ms": 250}}),
    ("on-call", PAYMENTS | {"currencies": ["EUR", "USD", "GBP"]}),
)
"""The token and the value of each write to `KEY`. None deletes it."""
OTHER_KEYS: Final = (
    Put("config/checkout/shipping", {"free_above": 50, "days": 3}),
    Put("config/search/synonyms", {"sofa": ["couch"]}),
    Put("flags/dark-mode", value=True),
    Put("flags/new-checkout", {"enabled": True, "percent": 25}, ttl_s=15 * 86_400),
    Put("locks/nightly-report", "worker-2", ttl_s=600),
    Put("session:3f9a1c7e", {"user": 17, "cart": [4711]}, ttl_s=1800),
    Put("session:8b27d04f", {"user": 42, "cart": [815, 4712]}, ttl_s=10_800),
    Put("session:c51e66a2", {"user": 99, "cart": []}, ttl_s=86_400),
    Put("user:17", {"language": "en"}),
    *(Put(f"orders/{2025 + number % 2}/{number:04}", {"total": number}) for number in range(1200)),
)
TEAMS: Final = (
    ("billing", ["read", "write"], ["invoices/"], 200, 0.15),
    ("checkout", ["read", "write"], ["carts/", "session:"], 90, 0.03),
    ("crawler", ["read"], ["products/"], 30, 0.004),
    ("deploy", ["read", "write"], ["config/", "flags/"], 7, 1.0),
)
"""The name, scopes and prefixes of each token, its lifetime in days, and the seconds between its requests."""


@contextmanager
def open_console(browser: Browser, url: str, window: dict[str, Any], token: str = "") -> Iterator[Console]:
    """Open the console in a new window, and log in if there is a token."""
    with browser.new_context(reduced_motion="reduce", **window) as context:
        context.set_default_timeout(TIMEOUT_MS)
        console = Console(context.new_page(), url)
        console.open("keys")
        if token:
            console.enter_token(token)
        expect(console.watch_status).to_have_text("Live")
        yield console


@contextmanager
def send_traffic(
    url: str, token: str | None = None, prefix: str = "products/", pause_s: float = 0.005
) -> Iterator[None]:
    """Read and write keys in a thread."""
    is_done = Event()

    def run() -> None:
        choices = random.Random(0)
        with Client(url, token=token, retries=Retries(tries=1)) as client:
            while not is_done.wait(pause_s):
                key = f"{prefix}{int(choices.paretovariate(0.5))}"
                with suppress(ForbiddenError, UnavailableError):  # some pictures show refusals and outages
                    if choices.random() < 0.15:
                        client.put(key, {"stock": choices.randrange(100)})
                    else:
                        client.get(key)

    with ThreadPoolExecutor() as pool:
        traffic = pool.submit(run)
        try:
            yield
        finally:
            is_done.set()
        traffic.result()


def save(console: Console, name: str, *, full_page: bool = False) -> None:
    """Save what the console shows."""
    console.page.mouse.move(0, 0)
    console.page.wait_for_timeout(700)  # the values in the list arrive
    console.page.screenshot(path=IMAGES / f"console-{name}.png", full_page=full_page)
    print(f"console-{name}.png", flush=True)


def show_cluster(console: Console) -> None:
    """Open the Status view, and wait until the cluster is healthy."""
    console.open("status")
    expect(console.verdict.get_by_role("heading")).to_have_text("The cluster is healthy")


def embedded(folder: Path) -> None:
    """Show the keys, the history, the deletions, the cluster and the settings of a node on SQLite."""
    tokens = {name: new_token() for name, _ in VERSIONS}
    scopes = ["read", "write", "admin"]
    entries = [{"name": name, "sha256": hash_token(token).hex(), "scopes": scopes} for name, token in tokens.items()]
    settings = {"auth.tokens": json.dumps(entries), "history.prefixes": '["config/"]'}
    with (
        running_node(settings | {"store.sqlite.path": str(folder / "kvcore.db")}) as node,
        running_chromium() as browser,
    ):
        for name, value in VERSIONS:
            with Client(node.url, token=tokens[name]) as client:
                client.delete(KEY) if value is None else client.put(KEY, value)
        token = tokens["on-call"]
        with Client(node.url, token=token) as client:
            client.batch(OTHER_KEYS)
        for suffix, window in (("", DESKTOP), ("-phone", PHONE)):
            with open_console(browser, node.url, window, token) as console:
                for name in ("flags/", "locks/", "session:"):
                    console.item(name).click()
                expect(console.item("c51e66a2")).to_be_visible()
                if window is PHONE:
                    save(console, "keys-phone")
                console.open_key(KEY)
                expect(console.value).to_contain_text("GBP")
                if window is DESKTOP:
                    expect(console.item("payments")).to_be_visible()
                    expect(console.row("orders/")).to_contain_text("1,000+ keys")
                    expect(console.tree.locator(".count:empty")).to_have_count(0)
                    save(console, "keys")
                    console.search("checkout")
                    expect(console.search_status).to_have_text(re.compile("searched$"))
                    console.press("More")
                    console.page.emulate_media(color_scheme="dark")
                    save(console, "search")
                    console.page.emulate_media(color_scheme="light")
                    console.page.get_by_role("link", name="Clear").click()
                console.press("History")
                console.page.get_by_role("dialog").get_by_role("radio").nth(1).check()
                expect(console.page.get_by_role("insertion").last).to_contain_text("10")
                save(console, f"history{suffix}")
                console.press("Close")
                console.open("keys")
                console.check("orders/")
                console.press("Delete selected")
                console.confirm("Delete")
                expect(console.button("Undo")).to_be_visible()
                expect(console.item("orders/")).to_have_count(0)
                save(console, f"undo{suffix}")
                console.press("Undo")
                expect(console.result).to_contain_text("Restored")
        for name, prefix, count in (("deploy", "previews/pr-481/", 36), ("checkout-team", "carts/", 412)):
            with Client(node.url, token=tokens[name]) as client:
                client.put_many({f"{prefix}{number}": 1 for number in range(count)})
                client.delete_prefix(prefix)
        with open_console(browser, node.url, DESKTOP, token) as console, send_traffic(node.url, token):
            console.open("deletions")
            expect(console.button("Undo")).to_have_count(2)
            save(console, "deletions")
            console.open("settings")
            console.page.get_by_role("searchbox", name="Filter").fill("history")
            save(console, "settings")
            console.page.wait_for_timeout(12_000)  # the figures cover ten seconds
            show_cluster(console)
            save(console, "cluster-embedded")


def teams(folder: Path) -> None:
    """Show the tokens of several teams. One token sends many requests, and some of them are refused."""
    operator = new_token()
    entry = {"name": "operator", "sha256": hash_token(operator).hex(), "scopes": ["read", "write", "admin"]}
    settings = {"auth.tokens": json.dumps([entry]), "store.sqlite.path": str(folder / "kvcore.db")}
    with running_node(settings) as node, running_chromium() as browser, ExitStack() as traffic:
        for name, scopes, prefixes, days, pause_s in TEAMS:
            expires_at = (datetime.now(UTC) + timedelta(days=days)).isoformat()
            body = {"name": name, "scopes": scopes, "prefixes": prefixes, "expires_at": expires_at}
            created = httpx.post(f"{node.url}/admin/tokens", json=body, auth=("", operator)).json()["data"]
            traffic.enter_context(send_traffic(node.url, created["token"], prefixes[0], pause_s))

        for suffix, window in (("-phone", PHONE), ("", DESKTOP)):
            with open_console(browser, node.url, window, operator) as console:
                console.open("status")
                console.page.wait_for_timeout(5000)  # the rates settle
                save(console, f"busy-token{suffix}")
                console.open("tokens")
                expect(console.button("Revoke crawler")).to_be_visible()
                save(console, f"tokens{suffix}")
                if window is DESKTOP:
                    console.fill_new_token("shipping", "parcels/\nconfig/shipping/").get_by_label("write").check()
                    console.page.emulate_media(color_scheme="dark")
                    save(console, "new-token")


def sessions(folder: Path) -> None:
    """Show 1,000 sessions as Django stores them through the Redis port."""
    choices = random.Random(0)
    names = sorted("".join(choices.choices(string.ascii_lowercase + string.digits, k=32)) for _ in range(1000))
    keys = [f"redis/1/:1:django.contrib.sessions.cache{name}" for name in names]
    login = {"_auth_user_backend": "django.contrib.auth.backends.ModelBackend"}
    with running_node({"store.sqlite.path": str(folder / "kvcore.db")}) as node, running_chromium() as browser:
        with Client(node.url) as client:
            for number, key in enumerate(keys):
                session = login | {"_auth_user_id": str(number), "_auth_user_hash": choices.randbytes(32).hex()}
                session["cart"] = ",".join(map(str, choices.sample(range(9999), choices.randrange(40))))
                client.put(key, pickle.dumps(session), ttl_s=choices.randrange(3600, 14 * 86_400))

        for suffix, window in (("", DESKTOP), ("-phone", PHONE)):
            with open_console(browser, node.url, window) as console:
                console.item("redis/1/:1:").click()
                session_row = console.item(keys[2].removeprefix("redis/1/:1:"))
                expect(session_row).to_be_visible()
                if window is DESKTOP:
                    session_row.click()
                save(console, f"sessions{suffix}")


def dead_letters(folder: Path) -> None:
    """Show writes that a store has refused."""
    with (
        poison_node(folder) as node,
        running_chromium() as browser,
        open_console(browser, node.url, DESKTOP) as console,
    ):
        for number in (1041, 1057, 1102):
            order = {"items": [4711], "total": 1000 - number}
            node.dead_letter(f"orders/2026/{number}", order, "the value violates the constraint total_is_positive")
        console.open("dead-letters")
        console.button("Show").first.click()
        expect(console.page.locator("#letter-value")).to_contain_text("total")
        save(console, "dead-letters")


def cluster(_: Path) -> None:
    """Show the production topology under load, and a failover of Redis."""
    # The browser comes second: its event loop would keep the topology from migrating the database.
    with Topology() as topology, running_chromium() as browser, send_traffic(url := topology.proxy.url):
        with open_console(browser, url, PHONE) as console:
            console.page.wait_for_timeout(12_000)  # the figures cover ten seconds
            show_cluster(console)
            save(console, "cluster-phone")
        with open_console(browser, url, DESKTOP) as console:
            console.page.wait_for_timeout(32_000)  # the charts fill
            show_cluster(console)
            save(console, "cluster", full_page=True)
            topology.redis.current_master().kill()
            expect(console.page.locator("#changes")).to_contain_text(re.compile("replica .* → master up"))
            console.page.wait_for_timeout(5000)  # the nodes and the other replica follow
            console.page.emulate_media(color_scheme="dark")
            console.page.set_viewport_size({"width": 1200, "height": 1100})
            save(console, "cluster-failover")


def outages(_: Path) -> None:
    """Show the production topology without its database, and then also without one of its nodes."""
    with (
        Topology() as topology,
        running_chromium() as browser,
        send_traffic(topology.proxy.url, pause_s=0.02),
        open_console(browser, topology.proxy.url, DESKTOP) as desktop,
        open_console(browser, topology.proxy.url, PHONE) as phone,
    ):
        show_cluster(desktop)
        show_cluster(phone)
        desktop.page.set_viewport_size({"width": 1200, "height": 1100})
        desktop.page.wait_for_timeout(10_000)  # the cache fills

        faults = {"store-down": topology.database.processes, "two-faults": topology.service.nodes[-1:]}
        for name, processes in faults.items():
            for process in processes:
                process.kill()
            desktop.page.wait_for_timeout(15_000)  # the figures cover ten seconds
            save(desktop, name)
            save(phone, f"{name}-phone")


def main() -> None:
    """Take the pictures that the command line asks for."""
    groups: dict[str, Callable[[Path], None]] = {
        "embedded": embedded,
        "tokens": teams,
        "sessions": sessions,
        "dead-letters": dead_letters,
        "cluster": cluster,
        "outages": outages,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("group", nargs="?", choices=groups)
    chosen = parser.parse_args().group
    expect.set_options(timeout=TIMEOUT_MS)
    for name in [chosen] if chosen else groups:
        with tempfile.TemporaryDirectory(prefix="kvcore-pictures-") as folder:
            groups[name](Path(folder))


if __name__ == "__main__":
    main()

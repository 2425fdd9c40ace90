"""Renaming, duplicating and exporting keys: every copy is exact."""

import json
import re
from pathlib import Path
from typing import Final

import pytest
from playwright.sync_api import Route, expect

from deploy.servers.process import wait_until
from kvcore.client import Client, Delete, Put
from tests.browser.console import Console, get_text
from tests.support.kvctl import kvctl

VALUES: Final = {
    "numbers": (b'{"value":[1.00,1e3,12345678901234567890],"a":{"value":"\\"value\\":,}\\\\"}}', "application/json"),
    "spaces": (b' {"a":\r\n1}\n', "application/json"),
    "null": (b"null", "application/json"),
    '"value": é': ("\ufeffGrüße".encode(), 'Text/Plain;Charset="UTF-8"'),
    "empty": (b"", "text/plain"),
    "large": (bytes(range(256)) * 4096, "application/x-thing"),
    "escapes": (b'"' + b"\\n" * 500_000 + b'"', "application/json"),
}
UNREADABLE: Final = {"type": "/problems/unreadable-value", "title": "Unreadable value"}


def describe(client: Client, key: str) -> tuple[object, ...]:
    """Return what a copy must keep, from the store."""
    value = client.get(key, from_store=True)
    assert value is not None
    return value.data, value.media_type, value.expires_at


@pytest.mark.parametrize(
    "names", [["spaces"], pytest.param(list(VALUES), marks=pytest.mark.slow)], ids=["one value", "all values"]
)
def test_rename_and_duplicate_keep_everything(console: Console, client: Client, key: str, names: list[str]) -> None:
    """The bytes, the media type and the expiry stay, and the editor shows the new key."""
    for name in names:
        source, (data, media_type) = f"{key}/{name}", VALUES[name]
        client.put(source, data, media_type=media_type, ttl_s=3600 if data else None, ack="stored")
        original = describe(client, source)
        console.open_key(source)
        expect(console.heading).to_have_text(source)

        for action, target in (("Duplicate", f"{source}2"), ("Rename", f"{source}3")):
            console.copy_key(action, target)
            expect(console.heading).to_have_text(target)
            assert describe(client, target) == original
        assert describe(client, source) == original
        assert client.get(f"{source}2") is None
        expect(console.alert).to_have_count(0)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["Rename", "Duplicate"])
def test_a_key_is_replaced_only_on_request(console: Console, client: Client, key: str, action: str) -> None:
    """The request covers the version that the user was told about, and no later version."""
    client.put_many({key: 1, f"{key}2": 22})
    console.read(key, "1")
    console.copy_key(action, f"{key}2")
    expect(console.alert).to_contain_text("already exists, with a value of 2 B")

    client.put(f"{key}2", 333)
    console.press("Replace that key")
    expect(console.alert).to_contain_text("3 B")
    assert get_text(client, key) == "1"
    assert get_text(client, f"{key}2") == "333"

    console.press("Replace that key")
    expect(console.heading).to_have_text(f"{key}2")
    assert get_text(client, f"{key}2") == "1"


@pytest.mark.slow
def test_a_rename_loses_no_concurrent_write(console: Console, client: Client, key: str) -> None:
    """If the key changes between the read and the transaction, neither key is touched."""

    def write_first(route: Route) -> None:
        client.put(key, 2)
        route.continue_()

    client.put(key, 1)
    console.read(key, "1")
    console.page.route("**/batch?ack=*", write_first, times=1)
    console.copy_key("Rename", f"{key}2")
    expect(console.alert).to_contain_text("Somebody else")
    assert get_text(client, key) == "2"
    assert get_text(client, f"{key}2") is None

    console.confirm("Rename")
    console.expect_value("2")
    assert get_text(client, key) is None
    assert get_text(client, f"{key}2") == "2"


@pytest.mark.slow
def test_a_folder_is_exported_as_kvctl_does(console: Console, client: Client, key: str, tmp_path: Path) -> None:
    """The file has the same bytes, over several pages, and can be imported."""
    client.batch([Put(f"{key}/a/many/{number}", number) for number in range(1000)], ack="stored")
    client.put(f"{key}/b", 1)
    for name, (data, media_type) in VALUES.items():
        client.put(f"{key}/a/{name}", data, media_type=media_type, ttl_s=3600, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.row("a/").hover()
    with console.page.expect_download() as download:
        console.row("a/").get_by_text("Export").click()
    expect(console.result).to_contain_text("Exported 1,007 keys")

    file = tmp_path / download.value.suggested_filename
    download.value.save_as(file)
    expected = kvctl("export", "--prefix", f"{key}/a/", "--url", console.url).stdout_bytes
    assert file.read_bytes().split(b"\n") == expected.split(b"\n")
    assert kvctl("import", file, "--prefix", f"{key}/", "--url", console.url).exit_code == 0
    assert {name: describe(client, f"{key}/{key}/a/{name}")[:2] for name in VALUES} == VALUES


@pytest.mark.slow
def test_an_export_is_a_snapshot(console: Console, client: Client, key: str) -> None:
    """After the first page is listed, a transaction changes keys all over the folder, and a listed key expires."""
    client.put_many({f"{key}/{name}": 0 for name in [*range(1000, 3500), "\ufffd"]}, ack="stored")

    def list_and_change(route: Route) -> None:
        client.put(f"{key}/1001", 1, ttl_s=1, ack="stored")
        response = route.fetch()
        puts = [Put(f"{key}/{name}", b" 1\n", "application/json") for name in ("0", "1500", "1999x", "3400", "😀")]
        client.transaction([*puts, Delete(f"{key}/1000")])
        wait_until(lambda: client.get(f"{key}/1001") is None, timeout_s=20, what="the expiry")
        route.fulfill(response=response)

    console.open(f"keys?prefix={key}/")
    console.page.route(re.compile(r"/keys\?.*values=true"), list_and_change, times=1)
    with console.page.expect_download() as download:
        console.press("Export these keys")
    expect(console.result).to_contain_text("Exported 2,502 keys")

    expected = kvctl("export", "--prefix", f"{key}/", "--url", console.url).stdout_bytes
    assert download.value.path().read_bytes().split(b"\n") == expected.split(b"\n")


@pytest.mark.slow
@pytest.mark.parametrize(("status", "kind"), [(404, ""), (501, "unsupported"), (410, "cursor-expired")])
def test_an_export_is_a_snapshot_unless_the_user_waives_that(
    console: Console, client: Client, key: str, status: int, kind: str
) -> None:
    """A proxy hides the feed, the store has no change log, or the log has a gap."""
    client.put(f"{key}/a", 1, ack="stored")
    problem = UNREADABLE | {"type": kind and f"/problems/{kind}", "status": status}
    requests = re.compile(r"/changes\?.*values=true" if status == 410 else r"/changes\?")
    console.page.route(requests, lambda route: route.fulfill(status=status, json=problem))
    console.open(f"keys?prefix={key}/")
    console.press("Export these keys")
    expect(console.result).to_contain_text("No file was saved")

    with console.page.expect_download() as download:
        console.press("Export without a snapshot")
    assert json.loads(download.value.path().read_bytes())["key"] == f"{key}/a"
    expect(console.alert).to_have_count(0)


@pytest.mark.slow
@pytest.mark.parametrize(("status", "kind"), [(500, "unreadable-value"), (414, "key-too-long")])
def test_an_export_names_the_values_that_it_lacks(
    console: Console, client: Client, key: str, status: int, kind: str
) -> None:
    """An unreadable value, or a key above a lowered limit, costs only that key, if the user accepts that loss."""
    problem = UNREADABLE | {"type": f"/problems/{kind}", "status": status}
    client.batch([Put(f"{key}/{name}", 1) for name in "abc"], ack="stored")
    console.page.route(
        re.compile(r"/keys\?.*values=true|%2Fb$"), lambda route: route.fulfill(status=status, json=problem)
    )
    console.open(f"keys?prefix={key}/")
    console.press("Export these keys")
    expect(console.alert).to_contain_text("No file was saved")
    expect(console.alert.get_by_role("listitem")).to_have_text([f"{key}/b"])
    with console.page.expect_download() as download:
        console.press("Save the other 2 keys")
    assert download.value.suggested_filename.endswith(".incomplete.jsonl")
    lines = download.value.path().read_bytes().splitlines()
    assert [json.loads(line)["key"] for line in lines] == [f"{key}/a", f"{key}/c"]


@pytest.mark.slow
def test_an_export_can_be_stopped(console: Console, client: Client, key: str) -> None:
    """It does not wait for the response."""
    client.put(f"{key}/a/1", 1, ack="stored")
    held: list[Route] = []
    console.page.route(re.compile("values=true"), lambda route: held.append(route))
    console.open(f"keys?prefix={key}/")
    console.item("a/").press("e")
    console.press("Stop export")
    expect(console.result).to_contain_text("No file was saved")
    expect(console.alert).to_have_count(0)


@pytest.mark.slow
def test_an_export_of_no_keys_saves_no_file(console: Console, client: Client, key: str) -> None:
    """The keys of a folder can be gone by the time of the export."""
    client.put(f"{key}/a", 1, ack="stored")
    console.page.route(
        re.compile(r"/keys\?.*values=true"), lambda route: route.fulfill(json={"data": [], "cursor": None})
    )
    console.open(f"keys?prefix={key}/")
    console.press("Export these keys")
    expect(console.result).to_contain_text("no keys to export")

"""The plugin opentofu, with the requests that the programs send."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.backends.operations import Write
from kvcore.client import Client
from kvcore.config import resolve_mapping
from kvcore.node.plugin_service import CheckedService
from kvcore.registry import load_plugins
from tests.support.tokens import hash_token, new_token

SHOP, READER = new_token(), new_token()
LOCK_METHODS, UNLOCK_METHODS = ("LOCK", "POST", "PUT"), ("UNLOCK", "DELETE")
METHODS = (*LOCK_METHODS, *UNLOCK_METHODS, "GET", "HEAD", "PATCH", "OPTIONS")


@pytest.fixture
def kvcore_config(tmp_path: Path) -> dict[str, Any]:
    """Configure a node with a queue, and two tokens for the states below `shop`."""
    (file := tmp_path / "tokens.toml").write_text(
        "".join(
            f'[[tokens]]\nname = "{name}"\nsha256 = "{hash_token(token).hex()}"\nscopes = {scopes}\nprefixes = ["tofu/shop/"]\n'
            for name, token, scopes in (("shop", SHOP, ["read", "write"]), ("reader", READER, ["read"]))
        )
    )
    return {"profile": "memory", "auth": {"file": str(file)}, "plugins": {"opentofu": {"prefix": "tofu/"}}}


@pytest.fixture
def http(kvcore_url: str) -> Iterator[httpx.Client]:
    """Provide a client that sends its token as a password."""
    with httpx.Client(base_url=f"{kvcore_url}/tofu/", auth=("any", SHOP), trust_env=False) as client:
        yield client


def send(http: httpx.Client, method: str, lock_id: str) -> int:
    """Lock or unlock the state `shop`, and return the status."""
    return http.request(method, "shop", json={"ID": lock_id, "Who": f"{lock_id}@host"}).status_code


def test_it_is_off_until_it_is_configured() -> None:
    """It is installed with kvcore."""
    plugins = load_plugins()
    assert "opentofu" in plugins.settings_classes
    assert plugins.collect("kvcore_routes", resolve_mapping(plugins, {})) == []


def test_only_the_holder_changes_a_locked_state(http: httpx.Client) -> None:
    """The others see who holds the lock. A run whose lock was forced open cannot write any more."""
    assert http.get("shop").status_code == 404
    assert http.post("shop", json={"serial": 1}).status_code == 200
    assert send(http, "LOCK", "a") == 200
    for method in ("POST", "PUT", "DELETE", "LOCK"):
        for query in ("", "?ID=", "?ID=b"):
            response = http.request(method, f"shop{query}", json={"ID": "b"})
            assert response.status_code == 423, response.text
            assert response.json()["Who"] == "a@host"
    for query in ("", "?ID=", "?ID=b"):
        assert http.post(f"shop{query}", json={"serial": 9}).status_code == 423
        assert http.delete(f"shop{query}").status_code == 423
    assert http.post("shop?ID=a", json={"serial": 2}).status_code == 200
    assert http.request("UNLOCK", "shop").status_code == 200
    assert http.post("shop?ID=a", json={"serial": 3}).status_code == 409
    assert http.delete("shop?ID=a").status_code == 409
    assert http.get("shop").json() == {"serial": 2}
    assert http.delete("shop").status_code == 200
    assert http.get("shop").status_code == 404


def test_locking_and_unlocking_can_be_retried(http: httpx.Client) -> None:
    """A late retry does not remove the lock of the next run. Of many runs at once, one gets the lock."""
    assert [send(http, method, "a") for method in ("LOCK", "LOCK", "UNLOCK", "UNLOCK")] == [200] * 4
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda number: send(http, "LOCK", str(number)), range(8))) == [200] + [423] * 7
    assert [send(http, method, "a") for method in ("UNLOCK", "LOCK")] == [423, 423]


@pytest.mark.parametrize("address", ["shop", "shop/lock", pytest.param("shop//lock/", marks=pytest.mark.slow)])
def test_no_method_harms_the_state_or_gives_a_false_lock(http: httpx.Client, address: str) -> None:
    """A run that gets 200 holds the lock. Only a release frees the lock, and a release can be retried."""
    http.post("shop", json={"serial": 1}).raise_for_status()
    for lock_method in METHODS:
        for unlock_method in METHODS if lock_method in LOCK_METHODS else [""]:
            details = {"ID": lock_method + unlock_method, "Operation": "OperationTypePlan"}
            is_locked = http.request(lock_method, address, json=details).status_code == 200
            assert is_locked == (lock_method in LOCK_METHODS), details
            if not is_locked:
                continue
            assert http.post("shop", json={}).status_code == 423

            for _ in range(2):
                status = http.request(unlock_method, address, json=details).status_code
                assert (status == 200) == (unlock_method in (*UNLOCK_METHODS, "LOCK")), details
            assert send(http, "LOCK", "next") == (200 if unlock_method in UNLOCK_METHODS else 423)
            http.request("UNLOCK", address).raise_for_status()
    assert http.get("shop").json() == {"serial": 1}


def test_a_needless_force_unlock_changes_nothing(http: httpx.Client) -> None:
    """The requests are those of OpenTofu 1.11, OpenTofu 1.9 and Terraform."""
    requests: list[dict[str, Any]] = [
        {"json": {"ID": "a", "Operation": ""}},
        {"headers": {"user-agent": "Go-http-client/1.1"}},
        {"headers": {"content-md5": "1B2M2Y8AsgTpgAmY7PhCfg=="}},
    ]
    http.post("shop", json={"serial": 1}).raise_for_status()
    for method, address, request in product(METHODS, ("shop", "shop/lock"), requests):
        http.request(method, address, **request)
    assert http.get("shop").json() == {"serial": 1}
    assert http.request("LOCK", "shop", **requests[0]).status_code == 400
    assert send(http, "LOCK", "next") == 200


def test_a_release_removes_only_the_lock_of_its_run(http: httpx.Client) -> None:
    """A script may use an ID twice. A retry succeeds even if the next run has the lock by then."""
    details = {"ID": "a", "Operation": "script"}
    for method in ("LOCK", "UNLOCK", "LOCK", "UNLOCK"):
        http.request(method, "shop", json=details).raise_for_status()
    assert send(http, "LOCK", "next") == 200
    assert http.request("UNLOCK", "shop", json=details).status_code == 200
    assert http.request("UNLOCK", "shop", json=details | {"ID": "b"}).status_code == 423


def test_a_state_at_the_address_of_a_lock_is_refused(http: httpx.Client, caplog: pytest.LogCaptureFixture) -> None:
    """The first read fails, so no resource is created. The log has the reason."""
    assert http.get("shop/lock").status_code == 400
    assert "cannot end in /lock" in caplog.text
    assert http.post("shop/lock", json={"serial": 1}).status_code == 400
    assert http.get("shop").status_code == 404


def test_the_lock_is_checked_in_the_transaction_of_the_write(
    http: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock is forced open after the plugin has read it, and before the plugin writes the state."""
    transact = CheckedService.transact

    async def unlock_first(service: CheckedService, operations: Any, **options: Any) -> Any:
        if operations[-1].key.endswith("/state") and len(operations) > 1:
            await service.delete_prefix("tofu/shop/lock", limit=1)
        return await transact(service, operations, **options)

    assert send(http, "LOCK", "a") == 200
    monkeypatch.setattr(CheckedService, "transact", unlock_first)
    assert http.post("shop?ID=a", json={}).status_code == 409
    assert http.get("shop").status_code == 404


@pytest.mark.parametrize(
    ("is_locked", "method", "body", "status"),
    [(True, "UNLOCK", None, 200), (False, "LOCK", {"ID": "a"}, 423), (False, "POST", {"serial": 1}, 423)],
)
def test_a_slow_request_respects_the_lock_of_the_next_run(
    http: httpx.Client, monkeypatch: pytest.MonkeyPatch, is_locked: bool, method: str, body: object, status: int
) -> None:
    """The next run takes the lock just after the plugin has read it."""
    transact = CheckedService.transact

    async def lock_afterwards(service: CheckedService, operations: Any, **options: Any) -> Any:
        monkeypatch.setattr(CheckedService, "transact", transact)
        results = await transact(service, operations, **options)
        await transact(service, [Write("tofu/shop/lock", b'{"ID": "next"}')])
        return results

    if is_locked:
        assert send(http, "LOCK", "a") == 200
    monkeypatch.setattr(CheckedService, "transact", lock_afterwards)
    assert http.request(method, "shop", json=body).status_code == status
    assert http.post("shop?ID=next", json={}).status_code == 200


def test_the_token_limits_every_method(http: httpx.Client) -> None:
    """Its scopes and prefixes count, and a web page cannot use a password that the browser has saved."""
    for method in ("GET", "POST", "DELETE", "LOCK", "UNLOCK"):
        request: dict[str, Any] = {"method": method, "json": None if method == "GET" else {"ID": "a"}}
        assert http.request(url="shop", auth=("any", "wrong"), **request).status_code == 401
        assert http.request(url="shop", headers={"origin": "https://other.test"}, **request).status_code == 401
        assert http.request(url="shopping", **request).status_code == 403
        assert http.request(url="shop", auth=("any", READER), **request).status_code == (
            404 if method == "GET" else 403
        )


def test_each_name_has_its_own_keys(http: httpx.Client, kvcore_url: str) -> None:
    """No name reaches the state or the lock of another."""
    names = {"lock/a": "lock/a", "state": "state", "A": "A", "%2541": "%41", "%C3%A9%20%3F": "é ?", "%2E%2E/x": "../x"}
    assert send(http, "LOCK", "a") == 200
    with Client(kvcore_url, token=SHOP) as client:
        for path, name in names.items():
            assert http.post(f"shop/{path}", json=name).status_code == 200
            value = client.get(f"tofu/shop/{name}/state")
            assert value is not None
            assert value.json() == name
    assert http.get("shop/%00").status_code == 400
    assert http.get("").status_code == 403


def test_a_bad_body_changes_nothing(http: httpx.Client, caplog: pytest.LogCaptureFixture) -> None:
    """For a large state, the error and the log name the setting."""
    assert http.post("shop", json={"serial": 1}).status_code == 200
    assert http.post("shop", json={}, headers={"content-md5": "1B2M2Y8AsgTpgAmY7PhCfg=="}).status_code == 400
    for body in (b"", b"{", b'"\xff"'):
        assert http.post("shop", content=body).status_code == 400
    for body in (b"{", b"{}", b"[]", b'{"ID": ""}', b'{"ID": 1}'):
        assert [http.request(method, "shop", content=body).status_code for method in ("LOCK", "UNLOCK")] == [400, 400]
    response = http.post("shop", json="x" * (1 << 20))
    assert response.status_code == 413
    assert "limits.max_value_bytes" in response.json()["detail"]
    assert "limits.max_value_bytes" in caplog.text
    assert http.get("shop").json() == {"serial": 1}


def test_an_address_with_very_many_parameters_is_refused(http: httpx.Client) -> None:
    """Parsing them would take memory that no limit counts."""
    assert http.post("shop?" + "a=b&" * 101, json={"serial": 1}).status_code == 400
    assert http.get("shop").status_code == 404

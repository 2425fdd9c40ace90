"""Reading a part of a value (RFC 9110, section 14)."""

import httpx
import pytest

from tests.api.calls import STORED, get, parse_problem, put

DIGITS = b"0123456789"
HUGE = "9" * 30
WHOLE = (200, None, DIGITS)
PARTS = {
    "bytes=0-0": (206, "bytes 0-0/10", b"0"),
    "bytes=2-4": (206, "bytes 2-4/10", b"234"),
    "BYTES=002-4,": (206, "bytes 2-4/10", b"234"),
    "bytes=0-": (206, "bytes 0-9/10", DIGITS),
    "bytes=9-": (206, "bytes 9-9/10", b"9"),
    f"bytes=8-{HUGE}": (206, "bytes 8-9/10", b"89"),
    **dict.fromkeys(("bytes=0-9", "bytes=0-10", "bytes=-10", "bytes=-11", "bytes=-15"), (206, "bytes 0-9/10", DIGITS)),
    "bytes=-3": (206, "bytes 7-9/10", b"789"),
    f"bytes=-{HUGE}": (206, "bytes 0-9/10", DIGITS),
    **dict.fromkeys(
        ("bytes=4-2", "bytes=-", "bytes=", "bytes=a-b", "bytes=0-1,3-4", "lines=0-1", "bytes=0-" + "9" * 5000), WHOLE
    ),
}


def read(client: httpx.Client, url: str, headers: dict[str, str]) -> tuple[int, str | None, bytes]:
    """Return the status, `Content-Range` and body of a read."""
    response = client.get(url, headers=headers)
    return response.status_code, response.headers.get("content-range"), response.content


@pytest.fixture(params=["/kv/", "/raw?key="], ids=["path", "query"])
def url(request: pytest.FixtureRequest, client: httpx.Client, key: str) -> str:
    """Provide the URL of a key that has the ten digits."""
    client.put(f"/kv/{key}", content=DIGITS, headers={"Content-Type": "text/plain"}, params=STORED)
    return f"{request.param}{key}"


def test_one_valid_range_selects_a_part(client: httpx.Client, url: str) -> None:
    """The part has the headers of the whole value. Any other `Range` is ignored, and so is that of `HEAD`."""
    assert {text: read(client, url, {"Range": text}) for text in PARTS} == PARTS
    whole, part = client.get(url), client.get(url, headers={"Range": "bytes=1-"})
    assert whole.headers["accept-ranges"] == "bytes"
    assert (whole.headers["value-size"], part.headers.get("value-size")) == ("10", None)  # a part has Content-Range
    for name in whole.headers.keys() - {"content-length", "value-size", "date", "x-request-id"}:
        assert part.headers[name] == whole.headers[name]
    head = client.head(url, headers={"Range": "bytes=1-"})
    assert head.status_code == 200
    assert head.headers["content-length"] == "10"
    assert head.headers["accept-ranges"] == "bytes"


def test_a_range_beyond_the_end_is_refused(client: httpx.Client, url: str) -> None:
    """The response has the size. The end of an empty value is the whole value."""
    for text in ("bytes=10-", "bytes=10-20", f"bytes={HUGE}-", "bytes=-0"):
        response = client.get(url, headers={"Range": text})
        assert parse_problem(response) == (416, "range-not-satisfiable")
        assert response.headers["content-range"] == "bytes */10"
    client.put(url, content=b"", headers={"If-Match": "*"})
    assert read(client, url, {"Range": "bytes=0-"})[:2] == (416, "bytes */0")
    assert read(client, url, {"Range": "bytes=-1"}) == (200, None, b"")


def test_conditions_keep_the_parts_of_two_versions_apart(client: httpx.Client, url: str) -> None:
    """Only the strong ETag matches `If-Range` and `If-Match`. All conditions come before the range."""
    headers = client.get(url).headers
    etag, date = headers["etag"], headers["last-modified"]
    for conditions, within, beyond in [
        ({"If-Range": etag}, 206, 416),
        *(({"If-Range": other}, 200, 200) for other in (f"W/{etag}", f'{etag[:-1]}-gzip"', '"other"', date, "*", "")),
        ({"If-None-Match": etag, "If-Range": etag}, 304, 304),
        ({"If-None-Match": '"other"'}, 206, 416),
        ({"If-Match": f'"other", {etag}', "If-Unmodified-Since": date}, 206, 416),
        ({"If-Match": "*"}, 206, 416),
        ({"If-Match": f"W/{etag}"}, 412, 412),
        ({"If-Match": f'{etag[:-1]}-gzip"'}, 412, 412),
        ({"If-Match": '"other"', "If-None-Match": etag}, 412, 412),
    ]:
        statuses = [read(client, url, conditions | {"Range": text})[0] for text in ("bytes=1-", "bytes=10-")]
        assert statuses == [within, beyond], conditions


def test_only_raw_values_have_parts(client: httpx.Client, key: str) -> None:
    """A missing key stays missing, and the JSON form ignores `Range`."""
    headers = {"Range": "bytes=0-1"}
    assert client.get(f"/kv/{key}", headers=headers | {"If-Match": "*"}).status_code == 404
    put(client, key, 12345)
    response = get(client, key, headers)
    assert response.json() == {"data": {"value": 12345}}
    assert "accept-ranges" not in response.headers

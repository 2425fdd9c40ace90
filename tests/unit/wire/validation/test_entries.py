"""The exact limits of keys, values, media types and restored entries."""

from types import SimpleNamespace

import pytest

from kvcore.errors import RequestError
from kvcore.model import JSON, MAX_TTL_S, Entry, Limits, version_at
from kvcore.wire.validation.entries import EntryValidator, parse_media_type

LOW, HIGH = Limits(max_key_bytes=4, max_value_bytes=6), Limits(max_key_bytes=99, max_value_bytes=99)
NOW_MS = 1_800_000_000_000


@pytest.mark.parametrize(("configured", "of_store"), [(LOW, HIGH), (HIGH, LOW)])
def test_the_lower_limit_applies_to_the_byte(configured: Limits, of_store: Limits) -> None:
    """One invalid key among many is found too."""
    validator = EntryValidator(configured, SimpleNamespace(limits=of_store))
    assert validator.invalid_keys(["abcd", "éé"]) == {}
    for key in ("abcde", "ééa", "", "a\0", "\ud800"):
        assert list(validator.invalid_keys(["a", key, "z"])) == [key]

    validator.check_value(bytes(6))
    with pytest.raises(RequestError):
        validator.check_value(bytes(7))


@pytest.mark.parametrize(
    "entry", [Entry(version_at(NOW_MS), b""), Entry(version_at(1), b"1", expires_at_ms=NOW_MS + 1000 * MAX_TTL_S)]
)
def test_a_restored_entry_may_reach_the_present_and_the_longest_ttl(entry: Entry) -> None:
    """A millisecond more is refused."""
    EntryValidator(LOW).check_restored(entry, NOW_MS)
    with pytest.raises(RequestError):
        EntryValidator(LOW).check_restored(entry, NOW_MS - 1)


def test_only_json_in_utf_8_loses_its_spelling() -> None:
    """Any other media type of up to 255 bytes stays as it is."""
    for text in ("Application/JSON", "text/json", 'application/json; charset="UTF-8"'):
        assert parse_media_type(text.encode()) == JSON
    for text in ("application/json; charset=utf-16", "application/json-seq", "Text/Plain; a=B", "a/" + "b" * 253):
        assert parse_media_type(text.encode()) == text
    with pytest.raises(RequestError):
        parse_media_type(b"a/" + b"b" * 254)

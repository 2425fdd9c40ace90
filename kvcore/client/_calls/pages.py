"""Parsing pages of keys, changes and results, with the exact bytes of their values.

A node copies a JSON value into a page byte for byte, as the last member of its item. A parser drops the white space
around that value, such as the final newline of a file. `size_bytes` reveals the loss, and says how many bytes at the
end of the item are the value.
"""

from collections.abc import Sequence

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from kvcore.client._calls.responses import ReceivedResponse, parse_json, raise_for_status
from kvcore.wire.changes import Change, ChangePage
from kvcore.wire.keys import KeyPage, ListedKey
from kvcore.wire.kv import EmbeddedValue


class _UnparsedPage(msgspec.Struct):
    data: list[Raw]


def parse_key_page(response: ReceivedResponse) -> KeyPage:
    """Return a page of a listing, or raise the error in the response."""
    raise_for_status(response)
    page = parse_json(response, KeyPage)
    return replace(page, items=_restore_white_space(page.items, response))


def parse_change_page(response: ReceivedResponse) -> ChangePage:
    """Return a page of the feed, or raise the error in the response."""
    raise_for_status(response)
    page = parse_json(response, ChangePage)
    return replace(page, changes=_restore_white_space(page.changes, response))


def _restore_white_space[Sized: ListedKey | Change](
    items: Sequence[Sized], response: ReceivedResponse
) -> Sequence[Sized]:
    for item in items:
        if item.json_value is not UNSET and len(item.json_value) != item.size_bytes:
            return restore_values(items, [each.size_bytes or 0 for each in items], response)
    return items


def restore_values[Item: EmbeddedValue](
    items: Sequence[Item], sizes: Sequence[int], response: ReceivedResponse
) -> list[Item]:
    """Return the items of a response with the exact bytes of their values. A size of 0 leaves its item as it is."""
    return list(map(_restore_value, items, sizes, parse_json(response, _UnparsedPage).data, strict=True))


def _restore_value[Item: EmbeddedValue](item: Item, size_bytes: int, text: Raw) -> Item:
    if item.json_value is UNSET or size_bytes <= len(item.json_value):
        return item

    exact = bytes(text)[-size_bytes - 1 : -1]  # before the closing brace
    # A proxy may have formatted the page.
    return replace(item, json_value=Raw(exact)) if exact.strip() == bytes(item.json_value) else item

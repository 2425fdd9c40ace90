"""Parsing pages of keys and of changes, with the exact bytes of their values.

A node copies a JSON value into a page byte for byte, as the last member of its item. A parser drops the white space
around that value, such as the final newline of a file. `size_bytes` reveals the loss, and says how many bytes at the
end of the item are the value.
"""

from collections.abc import Sequence
from typing import TypeVar

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from kvcore.client._responses import ReceivedResponse, parse_json, raise_for_status
from kvcore.wire.changes import Change, ChangePage
from kvcore.wire.keys import KeyPage, ListedKey

Item = TypeVar("Item", bound=ListedKey | Change)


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


def _restore_white_space(items: Sequence[Item], response: ReceivedResponse) -> Sequence[Item]:
    for item in items:
        if item.json_value is not UNSET and len(item.json_value) != item.size_bytes:
            return list(map(_restore_value, items, parse_json(response, _UnparsedPage).data))
    return items


def _restore_value(item: Item, text: Raw) -> Item:
    if item.json_value is UNSET or item.size_bytes is None or len(item.json_value) == item.size_bytes:
        return item

    exact = bytes(text)[-item.size_bytes - 1 : -1]  # before the closing brace
    # A proxy may have formatted the page.
    return replace(item, json_value=Raw(exact)) if exact.strip() == bytes(item.json_value) else item

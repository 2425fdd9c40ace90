"""The shortcut for plain JSON lets no value pass that the full checks would stop."""

from collections import OrderedDict
from enum import IntEnum, StrEnum

import pytest

from kvcore.client._values.state import find_difference, is_plain_json

Size = IntEnum("Size", "small")
Color = StrEnum("Color", "red")
CYCLE = []
CYCLE += [CYCLE, CYCLE]


def nest(part):
    return {"a": [1, {"b": part, "c": None}, 1.5]}


@pytest.mark.parametrize("part", ["tea", 2**70, -0.0, True, [], {}, [[{"": None}]]], ids=repr)
def test_what_json_decodes_to_is_plain(part):
    assert is_plain_json(nest(part))
    assert find_difference(nest(part), nest(part)) is None


@pytest.mark.parametrize(
    "part", [(1,), {1}, b"a", float("nan"), float("inf"), {1: 2}, {Color.red: 2}, Size.small, OrderedDict(), CYCLE]
)
def test_any_other_part_is_not(part):
    assert not is_plain_json(nest(part))


@pytest.mark.parametrize(("part", "copy"), [(1, 1.0), (1, True), ((1,), [1]), ("red", Color.red), ("\udc80", "a")])
def test_a_part_of_another_type_is_still_a_difference(part, copy):
    assert find_difference(nest(part), nest(copy)).path == "value[*][1][*]"

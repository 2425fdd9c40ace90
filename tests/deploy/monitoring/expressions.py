"""Finds the metrics and labels that a PromQL expression names. promtool checks the syntax."""

import re
from typing import Final, NamedTuple

_VARIABLES: Final = {"$__rate_interval": "5m", "$job": ".+", "$instance": ".+", "$tier": ".+"}
_RANGE: Final = re.compile(r"\[[^\]]*\]")
_SELECTOR: Final = re.compile(r"(?P<name>[a-zA-Z_:][\w:]*)\s*\{(?P<matchers>[^}]*)\}")
_MATCHER: Final = re.compile(r'\s*(\w+)\s*(=~|!~|!=|=)\s*"([^"]*)"\s*,?')
_GROUPING: Final = re.compile(r"\b(?:by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)")
_FUNCTION: Final = re.compile(r"[a-zA-Z_]\w*\s*(?=\()")
_OPERATOR: Final = re.compile(r"\b(?:and|or|unless|bool|offset|sum|count|max|min|avg)\b")
_NAME: Final = re.compile(r"(?<![\w:])[a-zA-Z_:][\w:]*")


class Matcher(NamedTuple):
    """A condition on a label, such as `tier=~"cache|store"`."""

    metric: str
    label: str
    operator: str
    value: str


class ExpressionNames(NamedTuple):
    """The names in an expression; `groupings` are the labels that it groups or joins by."""

    metrics: set[str]
    matchers: list[Matcher]
    groupings: set[str]


def expand_variables(expression: str) -> str:
    """Replace the variables of a dashboard with values."""
    for variable, value in _VARIABLES.items():
        expression = expression.replace(variable, value)
    return expression


def parse_names(expression: str) -> ExpressionNames:
    """Return the names in an expression."""
    rest = _RANGE.sub(" ", expand_variables(expression))
    matchers = [
        Matcher(name, *matcher) for name, inside in _SELECTOR.findall(rest) for matcher in _MATCHER.findall(inside)
    ]
    rest = _SELECTOR.sub(r" \g<name> ", rest)
    groupings = {label.strip() for labels in _GROUPING.findall(rest) for label in labels.split(",")} - {""}
    rest = _OPERATOR.sub(" ", _FUNCTION.sub(" ", _GROUPING.sub(" ", rest)))
    return ExpressionNames(set(_NAME.findall(rest)), matchers, groupings)

"""Writes the reference of the Python client as plain Markdown, so that it can be read without building the site."""

from __future__ import annotations

import inspect
import re
import textwrap
import types
from collections.abc import Iterator
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from kvcore import client, errors

_NOTICE: Final = "<!-- Made by scripts/docs/generate.py from the docstrings: change those. -->"
_CLIENT_INTRO: Final = (
    "Import these names from `kvcore.client`. [The Python client](../../use/client.md) has examples,"
    " and [Errors](errors.md) has the exceptions."
)
_ERRORS_INTRO: Final = (
    "Import these names from `kvcore.errors`. [Problems](../problems.md) lists the responses of the HTTP API."
)
_FIRST_NAMES: Final = ("Client", "AsyncClient", "Memoized", "Retries", "Value")
_LINE_WIDTH: Final = 100
_PARAMETER: Final = re.compile(r"(?:^|(?<=\.) )(?=`\w+`(?:(?:,| and) `\w+`)*:)")


def client_page() -> str:
    """Return the page about `kvcore.client`."""
    blocks = ["# Client", _NOTICE, _CLIENT_INTRO]
    for name in dict.fromkeys((*_FIRST_NAMES, *client.__all__)):
        member = getattr(client, name)
        blocks.append(f"## {name}")
        if inspect.isclass(member):
            blocks += _describe_class(name, member)
        else:
            blocks.append(f"```python\n{name} = {_format_type(member)}\n```")
    return "\n\n".join(blocks) + "\n"


def errors_page() -> str:
    """Return the page about `kvcore.errors`."""
    blocks = ["# Errors", _NOTICE, _ERRORS_INTRO, *_format_docstring(errors)]
    for name in errors.__all__:
        member = getattr(errors, name)
        blocks.append(f"## {name}")
        blocks += _describe_class(name, member) if inspect.isclass(member) else _describe_function(name, member)
    return "\n\n".join(blocks) + "\n"


def _describe_class(name: str, class_: Any) -> Iterator[str]:
    if name.startswith("Async"):
        yield from _format_docstring(class_)
        twin = name.removeprefix("Async")
        yield f"The methods and their parameters are those of [`{twin}`](#{twin.lower()})."
        return

    constructor = next(filter(inspect.isfunction, (class_.__init__, class_.__new__)), None)
    if issubclass(class_, msgspec.Struct):
        yield _format_signature(name, class_, get_type_hints(class_))
    elif constructor and name not in ("Admin", "Lock", "Memoized"):  # only a client creates these
        yield _format_signature(name, constructor)
    yield from _format_docstring(class_)

    # Each error has its own section, so it does not repeat what it inherits.
    owners = [class_] if issubclass(class_, Exception) else reversed(class_.__mro__)
    members = {
        member_name: member
        for owner in owners
        for member_name, member in vars(owner).items()
        if owner.__module__.startswith("kvcore.") and not member_name.startswith("_")
        if isinstance(member, property | types.FunctionType)
    }
    if name in ("Client", "Admin"):
        yield ", ".join(f"[`{member_name}`](#{name.lower()}{member_name})" for member_name in sorted(members))
    for member_name, member in sorted(members.items()):
        yield f"### {name}.{member_name}"
        yield from _describe_function(member_name, member)


def _describe_function(name: str, function: Any) -> Iterator[str]:
    if isinstance(function, property):
        yield f"```python\n{name}: {function.fget.__annotations__['return']}\n```"
    else:
        yield _format_signature(name, function)
    yield from _format_docstring(function)


class _Text(str):
    """Appears in a signature without quotes."""

    __slots__ = ()
    __repr__ = str.__str__


def _format_signature(name: str, function: Any, hints: dict[str, Any] | None = None) -> str:
    signature = inspect.signature(function)
    parts: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")

        annotation = _format_type(hints[parameter.name]) if hints else parameter.annotation
        default = parameter.default if parameter.default is parameter.empty else _format_default(parameter.default)
        parts.append(str(parameter.replace(annotation=_Text(annotation), default=default)))

    # The client runs the steps of an operation, so its method returns their result.
    is_constructor = name[0].isupper()
    result = "" if is_constructor else " -> " + re.sub(r"^Steps\[(.*)\]$", r"\1", signature.return_annotation)
    result = result.replace("Done_co", "None")  # `Memoized` of a sync function
    text = f"{name}({', '.join(parts)}){result}"
    if len(text) > _LINE_WIDTH:
        text = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){result}"])
    return f"```python\n{text}\n```"


def _format_default(default: Any) -> _Text:
    return _Text(default.__name__ if callable(default) else repr(default).replace("'", '"').replace("<factory>", "..."))


def _format_type(type_: Any) -> str:
    """Return a type without its modules, in the same words on every version of Python."""
    origin, arguments = get_origin(type_), get_args(type_)
    if origin is Literal:
        return f"Literal[{', '.join(map(_format_default, arguments))}]"
    if origin in (Union, types.UnionType):
        return " | ".join(map(_format_type, arguments))
    if origin is not None:
        return f"{origin.__name__}[{', '.join(map(_format_type, arguments))}]"

    names = {type(None): "None", ...: "..."} | {getattr(client, name): name for name in client.__all__}
    return names.get(type_) or type_.__name__


def _format_docstring(definition: object) -> Iterator[str]:
    """Yield the paragraphs of a docstring. Parameters and errors become lists."""
    for paragraph in inspect.cleandoc(definition.__doc__ or "").split("\n\n"):
        heading, _, body = paragraph.partition("\n")
        if paragraph.startswith("    "):
            yield f"```text\n{textwrap.dedent(paragraph)}\n```"
        elif heading in ("Args:", "Attributes:", "Raises:"):
            yield heading
            yield re.sub(r"^    ([^:]+):", r"* `\1`:", re.sub(r"\n {5,}", " ", body), flags=re.MULTILINE)
        elif paragraph not in ("", "::"):
            introduction, *parameters = _PARAMETER.split(re.sub(r"\n(?!\* ) *", " ", paragraph))
            yield from filter(None, [introduction, "\n".join(f"* {parameter}" for parameter in parameters)])

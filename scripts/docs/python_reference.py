"""Writes the reference of the Python API as plain Markdown, so that it can be read without building the site."""

import ast
import inspect
import re
import textwrap
import types
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from kvcore import client, errors, plugin
from kvcore.config import ResolvedSettings
from kvcore.registry import PluginRegistry

_NOTICE: Final = "<!-- Made by scripts/docs/generate.py from the docstrings: change those. -->"
_CLIENT_INTRO: Final = (
    "Import these names from `kvcore.client`. [The Python client](../../use/client.md) has examples,"
    " and [Errors](errors.md) has the exceptions. `Raw` (JSON that is not decoded yet) and `UnsetType` (a missing member)"
    " come from msgspec."
)
_ERRORS_INTRO: Final = (
    "Import these names from `kvcore.errors`. [Problems](../problems.md) lists the responses of the HTTP API."
)
_FRAMEWORKS_INTRO: Final = (
    "[Django and Litestar](../../use/adapters.md), [FastMCP](../../use/fastmcp.md) and"
    " [embedding](../../use/embedding.md) have examples."
)
_PLUGINS_INTRO: Final = (
    "Import these names from `kvcore.plugin`. [Write a plugin](../../extend/plugins.md) and"
    " [Write a backend](../../extend/backends.md) show how to use them."
)
_PLUGIN_TASKS: Final = {
    "Declare hooks and settings": "hookimpl Settings Secret MUST_AGREE SHOULD_AGREE LazyImport",
    "Check writes": "ProposedWrite",
    "Run in the background": "PluginContext",
    "Read and write keys": """Service ReadResult Write WriteResult Condition ABSENT Get Check Patch TransactionRequest
        Draft DeletionResult DeletionPosition""",
    "Serve your own port": "Gateway Claim Requester RequestKind",
    "Work with entries and versions": "Entry JSON Version ZERO version_at version_ms version_stamp change_id",
    "Decode data": "check_json detect_media_type json_decoder msgpack_decoder",
    "Check tokens": "Grant Scope AuthenticatorFactory Authenticator",
    "Add commands": """connected Connection ConfigFile load_settings load_plugin_settings AsJson show format_table
        print_message can_keep_tokens print_restored_tokens progress_bar""",
    "Wrap the store": "StoreWrapper UnreadableEntry unreadable_result strip_labels RESULT_TTL_S",
    "Make a store remember a plugin": "Dependency DependencyState DEPENDENCY_ROWS WRITER_ROWS",
    "Export traces": "TracerFactory Tracer Span SpanKind",
    "Write any backend": """BackendFactory Capability require Limits Mutation MAX_READ_BYTES FailureOutcome
        Status ServerState PoolStats Diagnosis Finding Reports SavedReport""",
    "Connect to a server": "parse_url_query load_tls_context ReloadedFile ReloadedFiles exponential_delays",
    "Recognize the store": "StoreIdentity IdentityTracker derive_store_id STORE_UNKNOWN",
    "Write a cache": """Cache ReserveRequest Reservation InstallRequest RefreshRequest CacheStats
        Pinning Inheritance CachePage Slot slots""",
    "Write a queue": """Queue Channel Message Delivery QueueAdministration QueueStats DeadLetter oldest_write_ms
        read_oldest_version""",
    "Write a store": """Store ApplyResult ApplyStatus evaluate_mutation Transaction Snapshot Commit SavedResult
        PurgeResult MAX_KEY_BYTES RESERVED_PREFIX TOKENS_ROW may_use_schema""",
    "List the keys of a store": "Listing KeyRange ScanPage KeyMetadata PrefixFences",
    "Log the changes of a store": """ChangeLog ChangeRecord ChangeRecordHeader RecordId HighWatermarks StoreView
        MAX_EXPIRING_KEYS build_change_record""",
}
"""The names of `kvcore.plugin`, except for those of `kvcore.errors`, in the order of the page."""
_TASK_INTRODUCTIONS: Final = {
    "Work with entries and versions": "kvcore.model",
    "Write any backend": "kvcore.backends",
    "Recognize the store": "kvcore.backends.identity",
    "Log the changes of a store": "kvcore.backends.changelog",
}
"""The module whose docstring has the rules for a task."""
_UNEXPORTED_RESULTS: Final = {"load_settings": (ResolvedSettings, PluginRegistry)}
"""The classes that a function of `kvcore.plugin` returns, but that a plugin does not import."""
_FIRST_NAMES: Final = ("Client", "AsyncClient", "Memoized", "Retries", "Value")
_PUBLIC_RESULTS: Final = {
    "Done": "None",  # `Memoized` of a sync function
    "KeyPage": "Page",
    "MemoizeDecorator": "Callable[[Callable], Memoized]",
}
"""What the reference shows for a result whose name in the source cannot be imported from `kvcore.client`."""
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


def frameworks_page() -> str:
    """Return the page about the adapters and `kvcore.asgi`."""
    blocks = ["# Adapters and ASGI", _NOTICE, _FRAMEWORKS_INTRO]
    for module in ("kvcore.contrib.django", "kvcore.contrib.litestar", "kvcore.contrib.key_value", "kvcore.asgi"):
        blocks += [f"## {module}", *_quote_module(module, heading="### ")]
    return "\n\n".join(blocks) + "\n"


def plugins_page() -> str:
    """Return the page about the hooks and `kvcore.plugin`."""
    titles = ("Hooks", *_PLUGIN_TASKS, "Raise and handle errors")
    contents = "\n".join(f"* [{title}](#{title.lower().replace(' ', '-')})" for title in titles)
    blocks = ["# Contracts for plugins", _NOTICE, _PLUGINS_INTRO, contents]

    hookspecs = _parse("kvcore.hookspecs")
    blocks += ["## Hooks", *_format_text(ast.get_docstring(hookspecs))]
    for hook in hookspecs.body:
        if isinstance(hook, ast.FunctionDef):
            blocks += [f"### {hook.name}", *_quote_function(hook)]

    for task, names in _PLUGIN_TASKS.items():
        blocks.append(f"## {task}")
        if task in _TASK_INTRODUCTIONS:
            blocks += _format_text(ast.get_docstring(_parse(_TASK_INTRODUCTIONS[task])))
        for name in names.split():
            blocks += [f"### {name}", *_quote("kvcore.plugin", name)]
            for result in _UNEXPORTED_RESULTS.get(name, ()):
                blocks += [f"#### {result.__name__}", *_format_docstring(result)]

    links = [f"[`{name}`](errors.md#{name.lower()})" for name in plugin.__all__ if name in errors.__all__]
    blocks += ["## Raise and handle errors", ", ".join(links)]
    return "\n\n".join(blocks) + "\n"


# --- from the source: only the source has the docstrings of constants, and the names of type aliases ------------------


@cache
def _parse(module: str) -> ast.Module:
    spec = find_spec(module)
    assert spec, module
    tree = ast.parse(Path(str(spec.origin)).read_text(encoding="utf-8"))

    # Leave out the metadata of `Annotated`, such as the whole help text of an option.
    for node in ast.walk(tree):
        match node:
            case ast.Subscript(value=ast.Name("Annotated"), slice=ast.Tuple(arguments)):
                arguments[1:] = [ast.Constant(...)]
    return tree


def _assigns(statement: ast.stmt, name: str) -> bool:
    if isinstance(statement, ast.AnnAssign):
        return ast.unparse(statement.target) == name
    return isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == name


def _quote_module(module: str, heading: str) -> Iterator[str]:
    tree = _parse(module)
    yield from _format_text(ast.get_docstring(tree))

    (exports,) = (node.value for node in tree.body if isinstance(node, ast.Assign) and _assigns(node, "__all__"))
    for name in ast.literal_eval(exports):
        yield heading + name
        yield from _quote(module, name)


def _quote(module: str, name: str) -> list[str]:
    """Return the definition and the docstring of a name that a module defines or imports."""
    tree = _parse(module)

    # Backwards, because the implementation of a function follows its overloads.
    for statement, following in reversed(list(pairwise([*tree.body, ast.Pass()]))):
        if isinstance(statement, ast.ClassDef) and statement.name == name:
            return list(_quote_class(statement))
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef) and statement.name == name:
            return list(_quote_function(statement))
        if _assigns(statement, name):
            docstring = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else None
            return [f"```python\n{ast.unparse(statement)}\n```", *_format_text(docstring)]

    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module != module and name in [alias.name for alias in node.names]:
            return _quote(str(node.module), name)
    return list(_quote_module(f"{module}.{name}", heading=f"#### {name}."))


def _format_name(definition: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    parameters = ", ".join(map(ast.unparse, definition.type_params))
    return f"{definition.name}[{parameters}]" if parameters else definition.name


def _quote_class(class_: ast.ClassDef) -> Iterator[str]:
    bases = [ast.unparse(base) for base in class_.bases]
    bases += [ast.unparse(keyword) for keyword in class_.keywords if keyword.arg == "kw_only"]
    title = _format_name(class_)
    lines = [f"class {title}({', '.join(bases)}):" if bases else f"class {title}:"]
    for statement in class_.body[1:]:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and not ast.unparse(statement).startswith("_"):
            lines.append(f"    {ast.unparse(statement)}")
        elif isinstance(statement, ast.Expr):  # the docstring of a field
            lines.append(textwrap.indent(inspect.cleandoc(ast.literal_eval(statement.value)), "        # "))
    yield "\n".join(["```python", *lines, "```"])
    yield from _format_text(ast.get_docstring(class_))

    methods = {node.name: node for node in class_.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    if "__init__" in methods:
        yield from _quote_function(methods["__init__"])
    for name, method in methods.items():
        if not name.startswith("_") and ast.get_docstring(method):
            yield f"#### {class_.name}.{name}"
            yield from _quote_function(method)


def _quote_function(function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[str]:
    shown_decorators = ("asynccontextmanager", "classmethod", "contextmanager", "property", "staticmethod")
    lines = [f"@{name}" for name in map(ast.unparse, function.decorator_list) if name in shown_decorators]

    keyword = "async def" if isinstance(function, ast.AsyncFunctionDef) else "def"
    parameters = ast.unparse(function.args).replace("=", " = ")
    result = ast.unparse(function.returns) if function.returns else "None"
    name = _format_name(function)
    if len(name + parameters + result) > _LINE_WIDTH - len("async def () -> "):
        parameters = "\n    " + re.sub(r", (?=\*|\w+:)", ",\n    ", parameters) + ",\n"
    lines.append(f"{keyword} {name}({parameters}) -> {result}")

    yield "\n".join(["```python", *lines, "```"])
    yield from _format_text(ast.get_docstring(function))


# --- from the objects: the clients get their methods at run time ------------------------------------------------------


def _describe_class(name: str, class_: Any) -> Iterator[str]:
    if name.startswith("Async"):
        yield from _format_docstring(class_)
        twin = name.removeprefix("Async")
        yield f"The methods and their parameters are those of [`{twin}`](#{twin.lower()})."
        return

    constructor = next(filter(inspect.isfunction, (class_.__init__, class_.__new__)), None)
    if issubclass(class_, msgspec.Struct):
        yield _format_signature(name, class_, get_type_hints(class_))
    elif constructor and name not in ("Admin", "Lock", "Memoized", "Mirror"):  # only a client creates these
        yield _format_signature(name, constructor)
    yield from _format_docstring(class_)
    if class_.__name__ != name:
        yield f"`repr` and type checkers call this class `{class_.__name__}`."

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
        yield f"```python\n{name}: {_read_annotations(function.fget)['return']}\n```"
    else:
        yield _format_signature(name, function)
    yield from _format_docstring(function)


class _Text(str):
    """Appears in a signature without quotes."""

    __slots__ = ()
    __repr__ = str.__str__


def _format_signature(name: str, function: Any, hints: dict[str, Any] | None = None) -> str:
    annotations = {field: _format_type(hints[field]) for field in hints} if hints else _read_annotations(function)

    parts: list[str] = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")

        default = parameter.default if parameter.default is parameter.empty else _format_default(parameter.default)
        parts.append(str(parameter.replace(annotation=_Text(annotations[parameter.name]), default=default)))

    # The client runs the steps of an operation, so its method returns their result.
    is_constructor = name[0].isupper()
    result = "" if is_constructor else " -> " + re.sub(r"^Steps\[(.*)\]$", r"\1", annotations["return"])
    result = re.sub(r"\w+", lambda word: _PUBLIC_RESULTS.get(word[0], word[0]), result)
    text = f"{name}({', '.join(parts)}){result}"
    if len(text) > _LINE_WIDTH:
        text = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){result}"])
    return f"```python\n{text}\n```"


def _read_annotations(function: Any) -> dict[str, str]:
    """Return the annotations of a function as its source has them, because evaluated aliases have lost their names."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)

    nodes = {node.arg: node.annotation for node in ast.walk(definition.args) if isinstance(node, ast.arg)}
    nodes["return"] = definition.returns
    return {name: ast.unparse(node) for name, node in nodes.items() if node is not None}


def _format_default(default: Any) -> _Text:
    return _Text(default.__name__ if callable(default) else repr(default).replace("'", '"').replace("<factory>", "..."))


def _format_type(type_: Any) -> str:
    """Return a type without its modules."""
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
    return _format_text(definition.__doc__)


def _format_text(docstring: str | None) -> Iterator[str]:
    """Yield the paragraphs of a docstring. Parameters and errors become lists."""
    for paragraph in inspect.cleandoc(docstring or "").split("\n\n"):
        heading, _, body = paragraph.partition("\n")
        if paragraph.startswith("    "):
            yield f"```text\n{textwrap.dedent(paragraph)}\n```"
        elif heading in ("Args:", "Attributes:", "Raises:"):
            yield heading
            yield re.sub(r"^    ([^:]+):", r"* `\1`:", re.sub(r"\n {5,}", " ", body), flags=re.MULTILINE)
        elif paragraph not in ("", "::"):
            introduction, *parameters = _PARAMETER.split(re.sub(r"\n(?!\* |\d\. ) *", " ", paragraph))
            yield from filter(None, [introduction, "\n".join(f"* {parameter}" for parameter in parameters)])

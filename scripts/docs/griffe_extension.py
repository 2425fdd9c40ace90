"""Teaches Griffe, which reads the code for the reference of the Python API, the habits of kvcore."""

from __future__ import annotations

import re

import griffe


class Kvcore(griffe.Extension):
    """Griffe reads the code without running it."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        """Give a msgspec struct or a named tuple an `__init__`, so that its signature shows its fields."""
        if "__init__" not in cls.members and (fields := _list_fields(cls)):
            parameters = griffe.Parameters(griffe.Parameter("self"), *fields)
            cls.set_member("__init__", griffe.Function("__init__", lineno=0, parameters=parameters, returns="None"))

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        """Make a list of the lines that describe parameters, and remove the `::` that introduces an example."""
        if obj.docstring is not None:
            text = re.sub(r"^(?=`\w+`(?:(?:,| and) `\w+`)*:)", "\n* ", obj.docstring.value, flags=re.MULTILINE)
            obj.docstring.value = re.sub(r"^::$|(?<=:):$", "", text, flags=re.MULTILINE)


def _list_fields(cls: griffe.Class) -> list[griffe.Parameter]:
    """Return the fields of a struct or named tuple as parameters, in their order. Any other class has none."""
    classes = [*reversed(cls.mro()), cls]
    bases = [base for owner in classes for base in owner.bases if isinstance(base, griffe.Expr)]
    if not any(base.canonical_path in ("msgspec.Struct", "typing.NamedTuple") for base in bases):
        return []
    fields: dict[str, griffe.Parameter] = {}
    for owner in classes:
        is_keyword_only = str(owner.keywords.get("kw_only")) == "True"
        kind = griffe.ParameterKind.keyword_only if is_keyword_only else griffe.ParameterKind.positional_or_keyword
        for name, member in owner.members.items():
            # Neither a property nor a `ClassVar` has this label.
            if isinstance(member, griffe.Attribute) and member.annotation and "instance-attribute" in member.labels:
                fields[name] = griffe.Parameter(name, annotation=member.annotation, kind=kind, default=member.value)
    return sorted(fields.values(), key=lambda field: field.kind is griffe.ParameterKind.keyword_only)

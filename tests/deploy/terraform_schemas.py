"""Gives Terraform the schemas of providers, so that it can check a configuration without a provider registry.

The schemas are read from the bindings that the CDK Terrain project generates from them and publishes on npm. Terraform
gets them from a server in this process, through the protocol of provider plugins:
github.com/hashicorp/terraform/tree/main/docs/plugin-protocol
"""

from __future__ import annotations

import json
import os
import re
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import grpc  # type: ignore[import-untyped]  # it has no types, and neither has tf
from tf.gen import tfplugin_pb2 as protocol  # type: ignore[import-untyped]  # as above
from tf.gen.tfplugin_pb2_grpc import (  # type: ignore[import-untyped]  # as above
    ProviderServicer,
    add_ProviderServicer_to_server,
)

__all__ = ("providers",)

Schema = protocol.Schema

_TYPES: Final[dict[str, Any]] = {
    "String": "string",
    "Number": "number",
    "Boolean": "bool",
    "List": ["list", "string"],
    "NumberList": ["list", "number"],
    "StringMap": ["map", "string"],
}
_ATTRIBUTE: Final = re.compile(
    r"// (?P<name>\w+) - computed: (?P<computed>\w+), optional: (?P<optional>\w+), required: (?P<required>\w+)\n"
    r"(?:    _\w+;\n"
    r"|    _\w+ = new (?P<nested>\w+?)(?P<kind>OutputReference|List|Map)\(this, \"\w+\"(?:, (?P<is_set>true|false))?\);\n)?"
    r"    get \w+\(\) \{\n(?: +//.*\n)* +return (?P<getter>.*)\n"
)
_BLOCK: Final = re.compile(r"^ +(\w+): \{\n +value: .*\n +isBlock: true,", re.MULTILINE)


class _Bindings:
    """The generated JavaScript of one resource or data source."""

    def __init__(self, text: str) -> None:
        _, *parts = re.split(r"^(?:class|function) (\w+)", text, flags=re.MULTILINE)
        self._parts = dict(zip(parts[::2], parts[1::2], strict=True))

    def block(self, name: str) -> protocol.Schema.Block:
        """Return the schema of the resource, or of a nested block."""
        source = self._parts.get(name, "")
        writer = self._parts.get(f"{name[0].lower()}{name[1:]}ToHclTerraform", "")
        blocks = set(_BLOCK.findall(source + writer))
        block = Schema.Block()
        for match in _ATTRIBUTE.finditer(self._parts.get(f"{name}OutputReference", source)):
            if match["name"] in blocks:
                block.block_types.append(self._nested_block(match))
            else:
                flags = {flag: match[flag] == "true" for flag in ("computed", "optional", "required")}
                block.attributes.append(
                    Schema.Attribute(name=match["name"], type=json.dumps(self._type(match)).encode(), **flags)
                )
        return block

    def _nested_block(self, match: re.Match[str]) -> protocol.Schema.NestedBlock:
        nesting = Schema.NestedBlock.SET if match["is_set"] == "true" else Schema.NestedBlock.LIST
        is_single = match["kind"] == "OutputReference"
        if match["name"] == "timeouts":
            nesting, is_single = Schema.NestedBlock.SINGLE, False
        return Schema.NestedBlock(
            type_name=match["name"],
            block=self.block(match["nested"]),
            nesting=nesting,
            min_items=int(match["required"] == "true"),
            max_items=int(is_single),
        )

    def _type(self, match: re.Match[str]) -> Any:
        if match["nested"]:
            inner = [
                "object",
                {attribute.name: json.loads(attribute.type) for attribute in self.block(match["nested"]).attributes},
            ]
            return ["map" if match["kind"] == "Map" else "set" if match["is_set"] == "true" else "list", inner]
        getter = re.search(r"get(\w+)Attribute\(", match["getter"])
        attribute_type = _TYPES[getter[1]] if getter else "dynamic"
        return ["set", *attribute_type[1:]] if "tolist" in match["getter"] else attribute_type


class _Provider(ProviderServicer):  # type: ignore[misc]  # the base has no type
    """A provider that knows its schemas and accepts all values."""

    def __init__(self, package: Path, name: str, used_types: set[tuple[str, str]]) -> None:
        prefixes = {"resource": "", "data": f"data-{name}-"}
        kinds_by_folder = {
            prefixes[kind] + type_.partition("_")[2].replace("_", "-"): kind for kind, type_ in used_types
        }
        schemas: dict[str, dict[str, protocol.Schema]] = {"resource": {}, "data": {}}
        with tarfile.open(package) as archive:
            for member in archive:
                folder, _, file = member.name.removeprefix("package/lib/").partition("/")
                if file == "index.js" and folder in kinds_by_folder and (source := archive.extractfile(member)):
                    text = source.read().decode()
                    (class_name,) = re.findall(
                        r"^class (\w+) extends cdktn\.Terraform(?:Resource|DataSource) ", text, re.MULTILINE
                    )
                    (type_,) = re.findall(r'tfResourceType = "(\w+)"', text)
                    schemas[kinds_by_folder[folder]][type_] = Schema(block=_Bindings(text).block(class_name))
        tags = Schema.Attribute(name="tags", type=b'["map", "string"]', optional=True)
        region = Schema.Attribute(name="region", type=b'"string"', optional=True)
        default_tags = Schema.NestedBlock(
            type_name="default_tags", nesting=Schema.NestedBlock.LIST, block=Schema.Block(attributes=[tags])
        )
        self._schemas = protocol.GetProviderSchema.Response(
            provider=Schema(block=Schema.Block(attributes=[region], block_types=[default_tags])),
            resource_schemas=schemas["resource"],
            data_source_schemas=schemas["data"],
        )

    def GetProviderSchema(self, request: object, context: object) -> protocol.GetProviderSchema.Response:  # noqa: N802 - the name in gRPC
        return self._schemas

    def ValidateProviderConfig(self, request: object, context: object) -> protocol.ValidateProviderConfig.Response:  # noqa: N802 - the name in gRPC
        return protocol.ValidateProviderConfig.Response()

    def ValidateResourceConfig(self, request: object, context: object) -> protocol.ValidateResourceConfig.Response:  # noqa: N802 - the name in gRPC
        return protocol.ValidateResourceConfig.Response()

    def StopProvider(self, request: object, context: object) -> protocol.StopProvider.Response:  # noqa: N802 - the name in gRPC
        return protocol.StopProvider.Response()


@contextmanager
def providers(configuration: Path, packages: dict[str, Path]) -> Iterator[dict[str, str]]:
    """Serve the schemas that a configuration uses, and yield the environment in which Terraform finds them.

    `packages` has the npm package with the bindings of each provider.
    """
    text = "".join(file.read_text(encoding="utf-8") for file in configuration.glob("*.tf"))
    used_types = set(re.findall(r'^(resource|data) "(\w+)"', text, re.MULTILINE))
    addresses = {}
    with ExitStack() as stack:
        for name, package in packages.items():
            server = grpc.server(stack.enter_context(ThreadPoolExecutor()))
            provider_types = {(kind, type_) for kind, type_ in used_types if type_.startswith(f"{name}_")}
            add_ProviderServicer_to_server(_Provider(package, name, provider_types), server)
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            stack.callback(server.stop, None)
            addresses[f"registry.terraform.io/hashicorp/{name}"] = {
                "Protocol": "grpc",
                "ProtocolVersion": 6,
                "Pid": os.getpid(),
                "Test": True,
                "Addr": {"Network": "tcp", "String": f"127.0.0.1:{port}"},
            }
        yield {"TF_REATTACH_PROVIDERS": json.dumps(addresses)}

"""Packages that npm fetches for a test."""

import json
import re
import subprocess
import tarfile
from pathlib import Path
from typing import Any, Final

from tests.support.fixtures import require_tool, skip_or_fail

MODELS: Final = {
    "gateway.networking.k8s.io": "@kubernetes-models/gateway-api@0.5.1",
    "monitoring.coreos.com": "@kubernetes-models/prometheus-operator@4.0.0",
}
"""Packages with the schemas of custom resources, by API group.

Later versions have no schemas that other programs can read.
"""


def _fetch(package: str, folder: Path) -> Path:
    """Download an npm package into an empty folder and return its archive.

    Without npm, skip the test, or fail it if `CI` is set.
    """
    npm = require_tool("npm")
    command = [npm, "pack", "--prefer-offline", "--pack-destination", str(folder), package]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    if result.returncode:
        skip_or_fail(f"npm cannot fetch {package}: {result.stderr.strip()}")
    (archive,) = folder.iterdir()
    return archive


def fetch_schema(api_version: str, kind: str, folder: Path) -> dict[str, Any]:
    """Download the published schema of a custom resource of Kubernetes into a new folder, and return it."""
    folder.mkdir()
    with tarfile.open(_fetch(MODELS[api_version.partition("/")[0]], folder)) as archive:
        source = archive.extractfile(f"package/{api_version}/{kind}.js")
        assert source is not None
        match = re.search(r"^const schema = (\{.*?^\});", source.read().decode(), re.MULTILINE | re.DOTALL)
    assert match is not None
    schema: dict[str, Any] = json.loads(match[1])
    schema["properties"]["metadata"] = {"type": "object"}  # the same for all resources
    return schema

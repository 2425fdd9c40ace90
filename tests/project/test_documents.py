"""The documents name only what exists, and their examples work."""

import inspect
import re
import shlex
import subprocess
import textwrap
import typing
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.main import get_command

import kvcore.plugin
from deploy.nginx.__main__ import app as nginx_app
from kvcore import client, hookspecs
from kvcore.backends.capabilities import Capability
from kvcore.cli._app import app as kvctl_app
from kvcore.config import describe, resolve
from kvcore.node.metrics.families import Metrics
from kvcore.registry import load_plugins
from kvcore_store_sqlite.backups import AGE_METRIC
from scripts.docs.generate import PAGES
from scripts.docs.unwrap import unwrap
from tests.deploy.monitoring.monitoring import alerts
from tests.support.fixtures import require_tool

ROOT = Path(__file__).parents[2]
# The root is not searched, because a user may keep notes there.
PATTERNS = ("CHANGELOG", "CONTRIBUTING", "README", "SECURITY", "docs/**/*", "deploy/*/*", "plugins/*/*")
DOCUMENTS = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for pattern in PATTERNS
    for path in sorted(ROOT.glob(f"{pattern}.md"))
}


def find_mentions(pattern: str, *, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each match of a pattern with the name of its document, which begins with `prefix`."""
    for name, text in DOCUMENTS.items():
        if name.startswith(prefix):
            yield from ((name, match) for match in re.findall(pattern, text, re.MULTILINE))


def find_code_blocks(language: str, *, prefix: str = "") -> list[str]:
    """Return the code blocks of a language."""
    pattern = rf"^( *)```{language}\n((?:.*\n)*?)\1```"
    return [textwrap.dedent(block) for _, (_, block) in find_mentions(pattern, prefix=prefix)]


def get_anchors(text: str) -> set[str]:
    """Return the anchors that GitHub gives the headings of a document."""
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_up_to_date(name: str) -> None:
    """After a change to a command, a setting, a metric, a problem or the API, scripts/docs/generate.py has been run."""
    is_current = DOCUMENTS[f"docs/reference/{name}"] == PAGES[name]()
    assert is_current, "run python scripts/docs/generate.py"


@pytest.mark.parametrize("name", ["Client", "AsyncClient", "Admin", "AsyncAdmin", "Lock", "AsyncLock"])
def test_the_reference_has_each_method_with_its_parameters(name: str) -> None:
    """This includes the methods that `sync_method` makes. An async class shares the sections of its twin."""
    page = DOCUMENTS["docs/reference/python/client.md"]
    for method, function in inspect.getmembers(getattr(client, name), inspect.isfunction):
        if not method.startswith("_"):
            text = page.partition(f"### {name.removeprefix('Async')}.{method}\n")[2].partition("\n```\n")[0]
            _, *parameters = inspect.signature(function).parameters
            assert f"{method}(" in text
            assert [parameter for parameter in parameters if f"{parameter}:" not in text] == []
    assert "Steps" not in page


@pytest.mark.parametrize("name", ["client", "frameworks", "plugins"])
def test_the_reference_describes_each_result(name: str) -> None:
    """Each type that a method or a property returns has a section, unless it comes from Python or a library."""
    pages = [DOCUMENTS[f"docs/reference/python/{page}.md"] for page in (name, "client", "errors")]
    sections = re.findall(r"^#+ (?:\w+\.)?(\w+)$", "\n".join(pages), re.MULTILINE)
    foreign = {
        *typing.__all__,
        "None",
        "Exception",
        "Raw",
        "UnsetType",
        "SSLContext",
        "AbstractAsyncContextManager",
        "AbstractContextManager",
        "ControllerRouterHandler",
    }

    results = re.findall(r"(?:\) -> |^```python\n[a-z_]+: )(.+)", pages[0], re.MULTILINE)
    if name == "client":  # the fields of a result can have further types
        structs = [name for name in client.__all__ if hasattr(getattr(client, name), "__struct_fields__")]
        results += re.findall(rf"^(?:{'|'.join(structs)})\(([^`]*)", pages[0], re.MULTILINE)

    types = set(re.findall(r"(?<![\w.])(?<!= )_?[A-Z]\w+", " ".join(results)))
    assert types
    assert types - {*sections, *foreign} == set()


def test_the_typescript_guide_describes_each_result() -> None:
    """Each type of the package that a method of the client returns has a row with all its members."""
    folder = ROOT / "clients/typescript/src"
    definitions = (folder / "types.ts").read_text(encoding="utf-8")
    results = re.findall(r"\): (?:Promise|AsyncGenerator)<(.+)", (folder / "client.ts").read_text(encoding="utf-8"))
    rows = dict(re.findall(r"^\| `(\w+)` (.+)", DOCUMENTS["docs/use/typescript.md"], re.MULTILINE))

    exported = set(re.findall(r"^export \w+ (\w+)", definitions, re.MULTILINE))
    returned = exported.intersection(re.findall(r"\w+", " ".join(results)))
    assert "KeyPage" in returned
    assert returned <= rows.keys()

    for name, row in rows.items():
        body = definitions.partition(f"interface {name} {{")[2].partition("\n}")[0]
        members = re.findall(r"^  (\w+)\??:", body, re.MULTILINE)
        assert [member for member in members if f"`{member}`" not in row] == []


def test_each_name_for_plugins_is_documented() -> None:
    """The reference has a section with an explanation for each name, or a link to the page about errors."""
    page = (ROOT / "docs/reference/python/plugins.md").read_text(encoding="utf-8")
    prose = re.sub(r"```.*?```\n\n", "", page, flags=re.DOTALL)

    explained = re.findall(r"^### (?!kvcore_)(\w+)\n\n(?!#)", prose, flags=re.MULTILINE)
    linked = re.findall(r"\[`(\w+)`\]\(errors.md", prose)
    assert {*explained, *linked} == set(kvcore.plugin.__all__), (
        "add a docstring, and see scripts/docs/python_reference.py"
    )


def test_the_reference_for_plugins_names_no_private_module() -> None:
    """A plugin may import only `kvcore.plugin` and `kvcore.client`, and its tests `kvcore.testing`."""
    modules = re.findall(r"`kvcore\.(\w+)", DOCUMENTS["docs/reference/python/plugins.md"])
    assert set(modules) <= {"plugin", "client", "testing", "plugins"}  # the last is the group of entry points


def test_each_plugin_is_listed() -> None:
    """plugins/README.md has a row for each folder."""
    page = (ROOT / "plugins/README.md").read_text(encoding="utf-8")
    names = {package.parents[1].name.replace("_", "-") for package in ROOT.glob("plugins/*/*/__init__.py")}
    assert set(re.findall(r"^\| \[([\w-]+)\]", page, flags=re.MULTILINE)) == names


def test_each_paragraph_is_on_one_line() -> None:
    """Prose is wrapped in one way, also in the READMEs of clients, examples and scripts."""
    patterns = (*PATTERNS, "clients/*/README", "examples/*/README", "plugins/README", "scripts/*/README")
    texts = {path: path.read_text(encoding="utf-8") for pattern in patterns for path in ROOT.glob(f"{pattern}.md")}

    wrapped = [path for path, text in texts.items() if unwrap(text) != text]
    assert wrapped == [], "run python scripts/docs/unwrap.py with these files"


def test_only_prose_is_unwrapped() -> None:
    """Code, tables and explicit line breaks keep their lines."""
    assert unwrap("a\nb\nc\n\n* d\n  e\n* f\n\n> g\n> h\n") == "a b c\n\n* d e\n* f\n\n> g h\n"

    other_blocks = "```\na\nb\n```\n\n| c |\n| --- |\n| d |\n\ne  \nf\n"
    assert unwrap(other_blocks) == other_blocks


def test_links_lead_somewhere() -> None:
    """Each relative link names an existing file, and an existing heading in it."""
    broken = []
    # A block of code matches with an empty target, because `def get[T](key)` is no link.
    for document, target in find_mentions(r"^ *```(?s:.*?)^ *```|\]\(([^)\s]+)\)"):
        name, _, anchor = target.partition("#")
        path = (ROOT / document).parent / name if name else ROOT / document
        if not target or "://" in target:
            continue
        if not path.exists() or (anchor and anchor not in get_anchors(path.read_text(encoding="utf-8"))):
            broken.append((document, target))
    assert broken == []


def test_settings_exist() -> None:
    """Whatever looks like a setting is one."""
    settings = {setting.path for setting in describe(load_plugins())}
    tables = {path.partition(".")[0] for path in settings if "." in path}
    matches = find_mentions(rf"`((?:{'|'.join(tables)})(?:\.[a-z_]+)+)(?: = [^`]*)?`", prefix="docs/")
    assert [
        match for match in matches if match[1] not in settings and not match[1].endswith((".md", ".py", ".tf"))
    ] == []


def test_metrics_and_alerts_exist() -> None:
    """Whatever looks like a metric or an alert in the runbook is one."""
    names = {metric.name for metric in Metrics().list_metrics()} | {AGE_METRIC}
    names |= {f"{name}_{suffix}" for name in names for suffix in ("bucket", "count", "sum")}
    names |= {
        "kvcore_changes",
        "kvcore_entries",
        "kvcore_migrations",
        "kvcore_store",
        *alerts(),
    }  # the first four are tables of the store
    matches = find_mentions(r"\b(kvcore_[a-z_]+[a-z]\b(?!\*)|Kvcore[A-Z]\w+)", prefix="docs/operate/")
    assert [match for match in matches if match[1] not in names] == []


@pytest.mark.parametrize(("program", "app"), [("kvctl", kvctl_app), ("python -m deploy.nginx", nginx_app)])
def test_commands_exist(program: str, app: typer.Typer) -> None:
    """Each command line names existing commands and options."""
    root = get_command(app)
    invalid = []
    for name, line in find_mentions(rf"(?:^ *|[`/$(&] ?){program} ((?:\\\n|(?!&&)[^`\n#|>)\[$])+)"):
        command: Any = root
        is_in_quotes = line.count("'") % 2 == 1  # as in `sh -c 'kvctl serve'`
        arguments = line.rpartition("'")[0] if is_in_quotes else line
        words = shlex.split(arguments.replace("\\\n", "").removesuffix(' "').rstrip(" .,;:)&"))
        if words[:1] == ["--url"]:  # it belongs to the command that follows
            words = words[2:] + words[:2]
        while words and words[0][0] != "-" and hasattr(command, "get_command"):
            command = command.get_command(typer.Context(command), words.pop(0))
        options = {word.partition("=")[0] for word in words if re.match("--?[a-z]", word)}
        known_options = {
            option
            for parameter in getattr(command, "params", ())
            for option in [*parameter.opts, *parameter.secondary_opts]
        }
        if command is None or not options <= known_options | {"--help"}:
            invalid.append((name, line))
    assert invalid == []


def test_the_readme_needs_only_what_start_sh_installs() -> None:
    """`start.sh` puts nothing on PATH, and installs neither the drivers of the servers nor the tools for developers."""
    readme = DOCUMENTS["README.md"]
    lines = "".join(re.findall(r"```(?:console|sh)\n(.*?)```", readme, re.DOTALL)).splitlines()
    spans = re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", readme, flags=re.DOTALL))
    commands = [*lines, *(span for span in spans if " " in span)]
    programs = {"./start.sh", "./test.sh", ".venv/bin/pip", "cd", "curl", "docker", "git"}
    assert [command for command in commands if command.split()[0] not in programs] == []


def test_the_tests_that_prove_the_requirements_exist() -> None:
    """A command of that page still works after a test has moved."""
    paths = re.findall(r" (tests/\S+\.py)", DOCUMENTS["docs/understand/requirements.md"])
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_modules_exist() -> None:
    """Each `python -m` names an existing module."""
    matches = find_mentions(r"python -m ((?:bench|deploy|kvcore)(?:\.\w+)*)")
    assert [match for match in matches if find_spec(match[1]) is None] == []


def test_hooks_and_capabilities_are_documented() -> None:
    """The guides name every hook of a plugin, and every capability of a backend."""
    hooks = [name for name in vars(hookspecs) if name.startswith("kvcore_")]
    assert [name for name in hooks if f"`{name}`" not in DOCUMENTS["docs/extend/plugins.md"]] == []
    assert [name for name in Capability if f"`{name}`" not in DOCUMENTS["docs/extend/backends.md"]] == []


@pytest.mark.parametrize("block", find_code_blocks("toml", prefix="docs/deploy/"))
def test_a_configuration_is_accepted(block: str, tmp_path: Path) -> None:
    """A node accepts each example of a configuration file."""
    secret = tmp_path / "secret"
    secret.write_text("secret", encoding="utf-8")
    file = tmp_path / "kvcore.toml"
    file.write_text(re.sub(r'(password_file = )".*"', rf'\1"{secret}"', block), encoding="utf-8")
    resolve(load_plugins(), file=file, environment={})


@pytest.mark.slow
def test_the_commands_for_certificates_work(tmp_path: Path) -> None:
    """The commands of tls.md make an authority and certificates that it has signed, and never replace their keys."""
    require_tool("openssl")
    script = "\n".join(find_code_blocks("sh", prefix="docs/deploy/tls.md"))
    subprocess.run(["sh", "-e"], input=script, text=True, check=True, cwd=tmp_path)
    verify = ["openssl", "verify", "-CAfile", "ca.crt", "-verify_hostname", "kv-1", "-verify_ip", "10.0.0.11"]
    subprocess.run([*verify, "kv-1.crt"], check=True, cwd=tmp_path)
    assert {path.stat().st_mode & 0o077 for path in tmp_path.glob("*.key")} == {0}

    files = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert subprocess.run(["sh"], input=script, text=True, check=False, cwd=tmp_path).returncode == 1
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == files


def test_no_block_of_commands_has_a_comment() -> None:
    """An interactive zsh takes `#` for an argument or a command, which also breaks a chain of `&&`."""
    blocks = [*find_code_blocks("console"), *find_code_blocks("sh")]

    assert [line for block in blocks for line in block.splitlines() if re.search(r"(^|\s)#", line)] == []


def test_no_command_names_only_the_target_of_systemd() -> None:
    """Stopping the target does not wait for the processes, and starting it succeeds although they fail."""
    commands = list(find_mentions(r"systemctl [a-z -]+ kvcore\.target[^`&\n]*", prefix="docs/"))

    assert commands
    assert [(name, line) for name, line in commands if not re.search(r"kvcore-node@|target\.wants", line)] == []


def test_the_check_under_systemd_has_the_settings_of_the_units() -> None:
    """The check by itself and the check of an update get the user and the configuration file of a node."""
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", (ROOT / "deploy/systemd/common.conf").read_text(encoding="utf-8")))
    config = unit["Environment"].removeprefix("KVCORE_CONFIG=")

    commands = re.findall(
        r"(?m)^runuser[^`\n]*(?:doctor|config check)[^&\n]*\w", DOCUMENTS["docs/deploy/bare-machines.md"]
    )

    kvctl = f"runuser -u {unit['User']} -- /opt/kvcore/bin/kvctl"
    assert commands == [f"{kvctl} {command} --config {config}" for command in ("doctor", "config check")]


@pytest.mark.parametrize(
    ("name", "warning"),
    [
        ("docs/operate/logs.md", "no audit log"),
        ("docs/deploy/local.md", "values of `--set` in `ps`"),
        ("docs/deploy/local.md", "another user can listen on its port"),
        ("plugins/store_encryption/README.md", "First wait until the time that the rewrite has printed"),
    ],
)
def test_a_guide_warns_of_a_limit_of_privacy(name: str, warning: str) -> None:
    """Without these warnings, a reader would believe that data is gone, hidden or recorded."""
    assert warning in DOCUMENTS[name]


@pytest.mark.parametrize(
    ("name", "fact"),
    [
        ("docs/deploy/nginx.md", "Repeat the site's other `proxy_set_header` lines"),
        ("docs/deploy/compose.md", "rm api_token"),
        ("docs/extend/plugins.md", "StructlogPlugin"),
        ("docs/operate/operations.md", "versions are ahead of its clock"),
        ("docs/use/adapters.md", "`incr_version` gives the key the default timeout"),
        ("deploy/monitoring/README.md", "both the nodes and the workers"),
        ("docs/deploy/bare-machines.md", "ReadWritePaths=-/backup\\n"),
        ("docs/deploy/bare-machines.md", "After=network-online.target\\nWants=network-online.target"),
        ("docs/deploy/bare-machines.md", "apt-get install --yes nginx-light\npython3.15 -m venv"),
        ("docs/deploy/bare-machines.md", "systemctl start kvcore-migrate\nkvctl doctor"),
        ("docs/deploy/bare-machines.md", "journalctl -u"),
        ("docs/deploy/tls.md", "cannot see when the certificates of NGINX"),
        ("docs/reference/cli.md", "xargs -r "),
        ("docs/use/changes.md", "HTTP/2"),
        ("docs/use/transactions.md", "Locks are not fair"),
        ("plugins/auth_jwt/README.md", "`sub`"),
        ("CHANGELOG.md", "add `--ttl` with the remaining time"),
        ("docs/deploy/capacity.md", "leave room on the disk for the write-ahead log"),
        ("docs/deploy/capacity.md", "1 KB of memory for each folder"),
        ("docs/deploy/nginx.md", "resolves that name only at its start and at a reload"),
        ("docs/operate/troubleshooting.md", "run `VACUUM kvcore_entries`"),
        ("docs/operate/troubleshooting.md", "`lc_messages`"),
        ("docs/reference/cli.md", "plugins' checks"),
        ("docs/use/changes.md", "After a mass expiry"),
        ("docs/use/client.md", "use the same client for the watch and the read"),
        ("docs/use/redis-clients.md", "even with `ASYNC`. If your client reaches its timeout"),
        ("docs/use/transfer.md", "A dry run does not run the checks of plugins"),
        ("docs/deploy/capacity.md", "needs `store.deadline_s = 3` for such a database"),
        ("plugins/store_sqlite/README.md", "recent writes can be missing although `kvctl sqlite check` passes"),
        ("docs/operate/logs.md", "`copytruncate`"),
        ("docs/use/redis-clients.md", "`option httpchk GET /health/ready`"),
        ("docs/deploy/container.md", "reads neither `$PORT` nor `DATABASE_URL`"),
        ("docs/deploy/proxies.md", "`ProxyPreserveHost On`"),
        ("plugins/store_sqlite/README.md", "Never copy a backup over the database"),
        ("plugins/store_sqlite/README.md", "deletes work only when that reader has ended"),
    ],
)
def test_a_guide_names_a_step_that_is_easy_to_miss(name: str, fact: str) -> None:
    """Kvcore cannot notice that a reader has missed one of these."""
    assert fact in (ROOT / name).read_text(encoding="utf-8")

"""Django's own tests of cache backends and session engines, from the source distribution of the installed version."""

import os
import re
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.api.calls import Endpoint, production_only
from tests.support.fixtures import skip_or_fail

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["cache", "django.contrib.sessions", "sessions_tests"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
USE_TZ = False
"""
# Without the caches that limit their entries, Django skips the tests of culling, as it does for Redis and Memcached.
TESTS = """
import os
from django.test import TestCase, override_settings
from cache import tests

@override_settings(CACHES=tests.caches_setting_for_tests(
    BACKEND="kvcore.contrib.django.KvcoreCache", LOCATION=os.environ["KVCORE_URL"], exclude={"cull", "zero_cull"}
))
class KvcoreCacheTests(tests.BaseCacheTests, TestCase):
    pass
"""
NEAR_CACHE_TESTS = (
    TESTS.replace("exclude=", 'OPTIONS={"cache_prefixes": [""]}, exclude=')
    + """
    def test_the_near_cache_is_on(self):
        while not tests.cache.near_cache_stats().hits:
            tests.cache.get("key")
"""
)
# Django runs the tests of its middleware only with the default engine.
SESSION_TESTS = """
import os
import unittest
from django.test import TestCase, override_settings
from kvcore.contrib.django import SessionStore
from sessions_tests import tests

on_kvcore = override_settings(
    CACHES={"default": {"BACKEND": "kvcore.contrib.django.KvcoreCache", "LOCATION": os.environ["KVCORE_URL"]}},
    SESSION_ENGINE="kvcore.contrib.django",
)

@on_kvcore
class KvcoreSessionTests(tests.SessionTestsMixin, TestCase):
    backend = SessionStore
    test_load_overlong_key = tests.CacheSessionTests.test_load_overlong_key

@on_kvcore
class KvcoreMiddlewareTests(tests.SessionMiddlewareTests):
    @unittest.skip("It reads the table of the database engine.")
    def test_empty_session_saved(self):
        pass
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a folder with Django's packages `cache` and `sessions_tests`, and the modules that run them on kvcore."""
    folder = tmp_path_factory.mktemp("django")
    download = ["download", "--no-deps", "--no-binary=django", f"--dest={folder}", f"django=={version('django')}"]
    result = subprocess.run(
        [sys.executable, "-m", "pip", *download], capture_output=True, text=True, check=False, timeout=200
    )
    if result.returncode:
        skip_or_fail(f"pip cannot fetch the source of Django: {result.stderr.strip()}")
    with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
        for member in archive:
            path = Path(member.name)
            is_wanted = path.match("*/tests/cache/*.py") or path.match("*/tests/sessions_tests/*.py")
            if is_wanted and (file := archive.extractfile(member)):
                (folder / path.parent.name).mkdir(exist_ok=True)
                (folder / path.parent.name / path.name).write_bytes(file.read())
    (folder / "suite_settings.py").write_text(SETTINGS)
    (folder / "suite_tests.py").write_text(TESTS)
    (folder / "suite_near_cache_tests.py").write_text(NEAR_CACHE_TESTS)
    (folder / "suite_session_tests.py").write_text(SESSION_TESTS)
    return folder


def run_tests(module: str, node: Endpoint, suite: Path) -> list[str]:
    """Run at least 50 tests, of which none may fail. Return the reasons of those that were skipped."""
    result = subprocess.run(
        [sys.executable, "-m", "django", "test", module, "--settings=suite_settings", "--verbosity=2"],
        cwd=suite,
        env=os.environ | {"KVCORE_URL": node.url},
        capture_output=True,
        text=True,
        check=False,
        timeout=250,
    )
    print(result.stderr)
    assert result.returncode == 0
    assert int(re.findall(r"^Ran (\d+) tests", result.stderr, re.MULTILINE)[0]) >= 50
    return re.findall(r"\.\.\. skipped (.*)", result.stderr)


@pytest.mark.parametrize("module", ["suite_tests", "suite_near_cache_tests"])
@production_only
def test_the_cache_tests_of_django_pass(node: Endpoint, suite: Path, module: str) -> None:
    """All of `BaseCacheTests` pass, except those of culling: kvcore never drops a key to make room."""
    assert run_tests(module, node, suite) == ['"Culling isn\'t implemented."'] * 3


@production_only
def test_the_session_tests_of_django_pass(node: Endpoint, suite: Path) -> None:
    """All tests that Django has for every engine pass, and those of its middleware."""
    assert run_tests("suite_session_tests", node, suite) == ["'It reads the table of the database engine.'"]

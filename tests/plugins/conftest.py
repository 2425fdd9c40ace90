"""Fixtures for the tests of several plugins."""

from functools import lru_cache
from pathlib import Path

import pytest
import trustme

from kvcore.http import app

_build_once = lru_cache(maxsize=4)(app._build_with_plugins)


@pytest.fixture(scope="module", autouse=True)
def _build_routes_once():
    """An application is slow to build, so nodes with the same routes share it, as nodes without plugins do."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(app, "_build_with_plugins", lambda handlers: _build_once(tuple(handlers)))
        yield


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two authorities, `ca.crt` and `other.crt`, and certificates for 127.0.0.1.

    `ca` signs `server` and `client`; `other` signs `stranger`. These three have a `.crt` and a `.key` file.
    """
    folder = tmp_path_factory.mktemp("tls")
    for authority_name, names in {"ca": ["server", "client"], "other": ["stranger"]}.items():
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / f"{authority_name}.crt")
        for name in names:
            # Erlang 25 refuses a client certificate that has only an address.
            certificate = authority.issue_cert("127.0.0.1", f"{name}.test", common_name=name)
            certificate.cert_chain_pems[0].write_to_path(folder / f"{name}.crt")
            certificate.private_key_pem.write_to_path(folder / f"{name}.key")
    return folder

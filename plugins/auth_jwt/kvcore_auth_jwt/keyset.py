"""The public keys of an identity provider, read from a file in the format JSON Web Key Set (JWK Set)."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from kvcore.plugin import SettingsError

_ALGORITHMS_BY_CURVE: Final[Mapping[tuple[str, str], tuple[str, ...]]] = {
    ("EC", "P-256"): ("ES256",),
    ("EC", "P-384"): ("ES384",),
    ("EC", "P-521"): ("ES512",),
    ("OKP", "Ed25519"): ("EdDSA",),
}
_RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_MIN_RSA_BITS: Final = 2048


class KeySet:
    """Looks up the signing key of a token.

    Each key is restricted to its own algorithms, so a token cannot choose how the key is used.
    """

    def __init__(self, keys: Mapping[str | None, Mapping[str, jwt.PyJWK]]) -> None:
        self._keys = keys

    def __len__(self) -> int:
        return len(self._keys)

    def find(self, kid: str | None, algorithm: str) -> jwt.PyJWK | None:
        """Return the key for an id and algorithm, or None. The id is optional if there is only one key."""
        if kid is None and len(self._keys) == 1:
            (by_algorithm,) = self._keys.values()
            return by_algorithm.get(algorithm)
        return self._keys.get(kid, {}).get(algorithm) if kid is not None else None


def build_key_parser(algorithms: Collection[str], file: str) -> Callable[[bytes], KeySet]:
    """Return the function that reads a JWK Set. `file` is its name, for messages.

    The function skips keys for other algorithms (RFC 7517), so the result can be empty. It raises `SettingsError` for
    an invalid JWK Set or duplicate key ids.
    """

    def parse(content: bytes) -> KeySet:
        try:
            jwks = json.loads(content)["keys"]
            candidates = [(_get_key_id(jwk), _keys_by_algorithm(jwk, algorithms)) for jwk in jwks]
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError, jwt.PyJWTError) as error:
            # The error message could quote a private key from the file.
            raise SettingsError(f"the key file {file} is not a valid JWK Set: {type(error).__name__}") from None

        keys = [(kid, usable) for kid, usable in candidates if usable]
        if len({kid for kid, _ in keys}) < len(keys):
            raise SettingsError(f"the key file {file} has two keys with the same id")
        return KeySet(dict(keys))

    return parse


def _get_key_id(jwk: dict[str, Any]) -> str | None:
    kid = jwk.get("kid")
    if kid is None or isinstance(kid, str):
        return kid
    raise TypeError("kid must be a string")


def _keys_by_algorithm(jwk: dict[str, Any], algorithms: Collection[str]) -> dict[str, jwt.PyJWK]:
    """Map each allowed algorithm to the key. The result is empty if the key is too weak or has another purpose."""
    is_for_signatures = jwk.get("use", "sig") == "sig" and "verify" in jwk.get("key_ops", ["verify"])
    is_private = "d" in jwk  # a private key does not belong in this file
    if not is_for_signatures or is_private:
        return {}

    supported = (
        _RSA_ALGORITHMS if jwk["kty"] == "RSA" else _ALGORITHMS_BY_CURVE.get((jwk["kty"], jwk.get("crv", "")), ())
    )
    # An algorithm must suit the type of the key, be configured, and equal the key's own "alg" if it has one.
    allowed = [
        algorithm for algorithm in supported if algorithm in algorithms and jwk.get("alg", algorithm) == algorithm
    ]

    keys = {algorithm: jwt.PyJWK(jwk, algorithm) for algorithm in allowed}
    return {algorithm: key for algorithm, key in keys.items() if not _is_weak(key.key)}


def _is_weak(key: Any) -> bool:
    return isinstance(key, RSAPublicKey) and key.key_size < _MIN_RSA_BITS

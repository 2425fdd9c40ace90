"""The public keys of an identity provider, read from a file in the format JSON Web Key Set (JWK Set)."""

import json
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from kvcore.plugin import SettingsError

logger = logging.getLogger(__name__)

_MALFORMED: Final = (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError, jwt.PyJWTError)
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

    The function raises `SettingsError` only if the content is no JWK Set at all. It skips and logs a key that it cannot
    use (RFC 7517, section 5), so the result can be empty. Refusing the whole set would keep its removed keys valid.
    """

    def parse(content: bytes) -> KeySet:
        keys: dict[str | None, dict[str, jwt.PyJWK]] = {}
        ambiguous: set[tuple[str | None, str]] = set()
        for number, jwk in enumerate(_read_members(content, file), 1):
            kid, by_algorithm = _read_key(jwk, algorithms, f"key {number} of {file}")
            # Keys of different types may share an id (RFC 7517, section 4.5), and a key may be listed twice.
            for algorithm, key in by_algorithm.items():
                if keys.setdefault(kid, {}).setdefault(algorithm, key).key != key.key:
                    ambiguous.add((kid, algorithm))

        for kid, algorithm in ambiguous:
            del keys[kid][algorithm]
            logger.warning("skipping the %s keys with the id %.100r in %s: they differ", algorithm, kid, file)
        return KeySet({kid: by_algorithm for kid, by_algorithm in keys.items() if by_algorithm})

    return parse


def _read_members(content: bytes, file: str) -> list[Any]:
    try:
        members = json.loads(content)["keys"]
    except _MALFORMED as error:
        # The error message could quote a private key from the file.
        raise SettingsError(f"the key file {file} is not a valid JWK Set: {type(error).__name__}") from None

    if not isinstance(members, list):
        raise SettingsError(f"the key file {file} is not a valid JWK Set: its member keys is not a list")
    return members


def _read_key(jwk: Any, algorithms: Collection[str], place: str) -> tuple[str | None, dict[str, jwt.PyJWK]]:
    """Return the id of a key, and the key for each of its algorithms. If there is none, log the reason."""
    try:
        kid = _get_key_id(jwk)
        by_algorithm = _keys_by_algorithm(jwk, algorithms)
    except _MALFORMED as error:
        kid = jwk.get("kid") if isinstance(jwk, dict) else None
        logger.warning("skipping %s (id %.100r): it is malformed (%s)", place, kid, type(error).__name__)
        return None, {}

    if not by_algorithm:
        level = logging.INFO if jwk.get("use") == "enc" else logging.WARNING  # providers publish such keys routinely
        reason = "it is not a public key for signatures with auth.jwt.algorithms, or is too weak"
        logger.log(level, "skipping %s (id %.100r): %s", place, kid, reason)
    return kid, by_algorithm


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

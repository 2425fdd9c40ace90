"""Which tokens are accepted, what they allow, and what a change of the keys does."""

import base64
import hashlib
import hmac
import json
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any, get_args

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import get_default_algorithms

from kvcore.backends.authenticator import Authenticator, Grant
from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.registry import load_plugins
from kvcore.testing import AuthenticatorConformance
from kvcore_auth_jwt import JwtSettings
from kvcore_auth_jwt.authenticator import JwtAuthenticator, open_jwt
from kvcore_auth_jwt.settings import Algorithm

NOW = 1_800_000_000
CLAIMS: Mapping[str, Any] = {
    "iss": "https://id.example",
    "aud": "kvcore",
    "sub": "alice",
    "exp": NOW + 60,
    "nbf": NOW - 60,
    "iat": NOW - 60,
    "scope": "openid read write",
}
ALICE = Grant("alice", frozenset(("read", "write")))


class Key:
    """A private key for one algorithm."""

    def __init__(self, kid: str, algorithm: str = "ES256", *, bits: int = 2048) -> None:
        self.kid = kid
        self.algorithm = algorithm
        if algorithm == "EdDSA":
            self.private: Any = ed25519.Ed25519PrivateKey.generate()
        elif algorithm.startswith("ES"):
            curves = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}
            self.private = ec.generate_private_key(curves[algorithm])
        else:
            self.private = rsa.generate_private_key(65_537, bits)

    @property
    def signing_key(self) -> jwt.PyJWK:
        """The private key for `jwt.encode`, which warns about a raw key from PyJWT 2.16 on."""
        algorithm: Any = get_default_algorithms()[self.algorithm]
        return jwt.PyJWK(algorithm.to_jwk(self.private, as_dict=True), self.algorithm)

    @property
    def jwk(self) -> dict[str, Any]:
        """The public key as a member of a JWK Set."""
        algorithm: Any = get_default_algorithms()[self.algorithm]
        members: dict[str, Any] = algorithm.to_jwk(self.private.public_key(), as_dict=True)
        return {name: value for name, value in members.items() if name != "key_ops"} | {"kid": self.kid, "use": "sig"}

    def sign(self, claims: Mapping[str, Any] | None = None, **header: Any) -> str:
        """Return a token; claims and header fields that are None are left out."""
        payload = {name: value for name, value in {**CLAIMS, **(claims or {})}.items() if value is not None}
        headers = {name: value for name, value in {"kid": self.kid, **header}.items() if value is not None}
        return jwt.encode(payload, self.signing_key, self.algorithm, headers=headers)


MakeKey = Callable[..., Key]


class Provider:
    """A file of public keys, and a clock that tests set."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "keys.json"
        self.now: float = NOW

    def publish(self, *jwks: Mapping[str, Any]) -> None:
        """Replace the JWK Set."""
        new_file = self.file.with_suffix(".new")
        new_file.write_text(json.dumps({"keys": jwks}), encoding="utf-8")
        new_file.replace(self.file)

    def open(self, **settings: Any) -> JwtAuthenticator:
        """Open an authenticator that uses the file and the clock."""
        defaults = {"keys": str(self.file), "issuer": CLAIMS["iss"], "audience": CLAIMS["aud"], "leeway_s": 10.0}
        return JwtAuthenticator(
            JwtSettings(**{**defaults, **settings}), clock=lambda: self.now, monotonic_clock=lambda: self.now
        )


@pytest.fixture(scope="session")
def make_key() -> MakeKey:
    """Return a function that makes keys; each is made once, because some take long."""
    return cache(Key)


@pytest.fixture
def provider(tmp_path: Path) -> Provider:
    """Return a provider without keys."""
    return Provider(tmp_path)


@pytest.fixture
def key(provider: Provider, make_key: MakeKey) -> Key:
    """Return the only key that the provider has published."""
    signer = make_key("one")
    provider.publish(signer.jwk)
    return signer


@pytest.mark.sampled
class TestJwt(AuthenticatorConformance):
    """The conformance suite, with keys of three kinds."""

    @pytest.fixture
    def valid_tokens(self, provider: Provider, make_key: MakeKey) -> dict[str, Grant]:
        """Return a token for each kind of key."""
        self.provider = provider
        keys = [make_key("ec", "ES256"), make_key("ed", "EdDSA"), make_key("rsa", "RS256")]
        provider.publish(*(key.jwk for key in keys))
        return {key.sign({"sub": key.kid}): Grant(key.kid, frozenset(("read", "write"))) for key in keys}

    @pytest.fixture
    def invalid_tokens(self, make_key: MakeKey) -> dict[str, str]:
        """Return an expired token, and one signed with a stranger's key."""
        return {
            "expired": make_key("ec", "ES256").sign({"exp": 1}),
            "stranger": make_key("mallory", "ES256").sign(kid="ec"),
        }

    @asynccontextmanager
    async def open_authenticator(self) -> AsyncIterator[Authenticator]:
        """Open the authenticator."""
        yield self.provider.open()


def encode_segment(content: Mapping[str, Any] | bytes) -> str:
    """Return one part of a token."""
    raw = content if isinstance(content, bytes) else json.dumps(content).encode()
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


def forge(key: Key, header: Mapping[str, Any], claims: Mapping[str, Any] | bytes) -> str:
    """Return a token with a valid signature and any content, also one that the JWT library refuses to sign."""
    signed = f"{encode_segment({'alg': 'ES256', 'kid': 'one', **header})}.{encode_segment(claims)}"
    signature: bytes = get_default_algorithms()[key.algorithm].sign(signed.encode(), key.private)
    return f"{signed}.{encode_segment(signature)}"


@pytest.mark.parametrize(
    "algorithm",  # an RSA key takes long to create
    [
        pytest.param(name, marks=pytest.mark.slow) if name.endswith(("384", "512")) else name
        for name in get_args(Algorithm)
    ],
)
async def test_accepts_only_the_allowed_algorithms(provider: Provider, make_key: MakeKey, algorithm: str) -> None:
    """Each algorithm works when the settings allow it, and its keys are ignored when they do not."""
    signer = make_key("key", algorithm)
    provider.publish(signer.jwk)
    assert await provider.open(algorithms=(algorithm,)).authenticate(signer.sign()) == ALICE
    with pytest.raises(SettingsError):
        provider.open(algorithms=("ES256" if algorithm != "ES256" else "EdDSA",))


@pytest.mark.parametrize("algorithm", ["none", "None", "NONE", "HS256", "HS512", "ES256K", "", 1, None, ["ES256"]])
async def test_refuses_any_other_algorithm(provider: Provider, key: Key, algorithm: object) -> None:
    """A token that names no algorithm or one of another family is refused, whatever its signature is."""
    authenticator = provider.open()
    _, claims, signature = key.sign().split(".")
    for kid in ({"kid": "one"}, {}):
        header = encode_segment({"alg": algorithm, "typ": "JWT", **kid})
        for candidate in ("", encode_segment(b"x"), signature):
            assert await authenticator.authenticate(f"{header}.{claims}.{candidate}") is None


async def test_a_public_key_is_not_a_shared_secret(provider: Provider, make_key: MakeKey) -> None:
    """A token signed by HMAC with the bytes of the public key is refused."""
    signer = make_key("rsa", "RS256")
    provider.publish(signer.jwk)
    for encoding in (serialization.Encoding.PEM, serialization.Encoding.DER):
        secret = signer.private.public_key().public_bytes(encoding, serialization.PublicFormat.SubjectPublicKeyInfo)
        signed = f"{encode_segment({'alg': 'HS256', 'kid': 'rsa'})}.{signer.sign().split('.')[1]}"
        code = hmac.new(secret, signed.encode(), hashlib.sha256).digest()
        assert await provider.open().authenticate(f"{signed}.{encode_segment(code)}") is None


async def test_a_key_verifies_only_its_own_algorithm(provider: Provider, make_key: MakeKey) -> None:
    """A key published for RS256 does not verify PS256, although the settings allow both."""
    signer, other = make_key("rsa", "RS256"), make_key("other", "PS256")
    other.private = signer.private
    token = other.sign(kid="rsa")
    provider.publish(signer.jwk | {"alg": "RS256"})
    assert await provider.open(algorithms=("RS256", "PS256")).authenticate(token) is None
    provider.publish({name: value for name, value in signer.jwk.items() if name != "alg"})
    assert await provider.open(algorithms=("RS256", "PS256")).authenticate(token) == ALICE


async def test_a_signature_has_one_spelling(provider: Provider, key: Key) -> None:
    """A token that differs only in the unused bits of its last character is refused."""
    token = key.sign()
    letters = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    other = token[:-1] + letters[letters.index(token[-1]) + 1]
    assert base64.urlsafe_b64decode(other.split(".")[2] + "==") == base64.urlsafe_b64decode(token.split(".")[2] + "==")
    assert await provider.open().authenticate(other) is None


async def test_a_token_without_a_key_id_needs_a_single_key(provider: Provider, make_key: MakeKey) -> None:
    """With several keys, a token must say which one signed it."""
    first, second = make_key("one"), make_key("two")
    token = first.sign(kid=None)
    provider.publish(first.jwk)
    assert await provider.open().authenticate(token) == ALICE
    provider.publish(first.jwk, second.jwk)
    assert await provider.open().authenticate(token) is None


@pytest.mark.parametrize(
    "claims",
    [
        {"iss": "https://other.example"},
        {"iss": None},
        {"iss": ["https://id.example"]},
        {"aud": "other"},
        {"aud": None},
        {"aud": ["other", "another"]},
        {"aud": "kvcore "},
        {"exp": None},
        {"exp": str(NOW + 60)},
        {"exp": True},
        {"exp": math.inf},
        {"exp": math.nan},
        {"exp": 10**400},
        {"exp": NOW - 11},
        {"nbf": NOW + 11},
        {"nbf": math.nan},
        {"iat": NOW + 11},
        {"sub": None},
        {"sub": ""},
        {"sub": "a\nb"},
        {"sub": "a" * 256},
        {"sub": 7},
    ],
    ids=str,
)
async def test_refuses_wrong_claims(provider: Provider, key: Key, claims: dict[str, Any]) -> None:
    """Issuer, audience, times and name must be present and valid, however good the signature is."""
    payload = {name: value for name, value in {**CLAIMS, **claims}.items() if value is not None}
    assert await provider.open().authenticate(forge(key, {}, payload)) is None


@pytest.mark.parametrize("header", [{"kid": "two"}, {"kid": ""}, {"crit": ["exp"]}, {"b64": False, "crit": ["b64"]}])
async def test_refuses_headers_that_it_does_not_understand(
    provider: Provider, key: Key, header: dict[str, Any]
) -> None:
    """A token with an unknown key or a critical extension is refused."""
    assert await provider.open().authenticate(forge(key, header, CLAIMS)) is None


async def test_refuses_huge_and_deeply_nested_tokens(provider: Provider, key: Key) -> None:
    """A token above 8,192 characters is refused; so is one whose claims are too deeply nested to parse."""
    authenticator = provider.open()
    assert await authenticator.authenticate(key.sign({"pad": "x" * 5_000})) == ALICE
    assert await authenticator.authenticate(key.sign({"pad": "x" * 7_000})) is None
    assert await authenticator.authenticate(forge(key, {}, b"[" * 3_000)) is None


@pytest.mark.parametrize("claims", [{"aud": ["other", "kvcore"]}, {"exp": NOW - 9}, {"nbf": NOW + 9}, {"nbf": None}])
async def test_accepts_one_of_several_audiences_and_clocks_within_the_leeway(
    provider: Provider, key: Key, claims: dict[str, Any]
) -> None:
    """One matching audience is enough, and the clocks may differ by the leeway."""
    assert await provider.open().authenticate(key.sign(claims)) == ALICE


async def test_the_log_says_why_a_token_is_refused(
    provider: Provider, key: Key, make_key: MakeKey, caplog: pytest.LogCaptureFixture
) -> None:
    """One reason does not hide another, and no line has a part of the token."""
    provider.publish(key.jwk, make_key("two").jwk)
    authenticator = provider.open()
    tokens = {
        "not a signed JWT": "0123456789",
        "malformed": "aaaa.bbbb.cccc",
        "algorithm 'HS256'": forge(key, {"alg": "HS256"}, CLAIMS),
        "no key id": key.sign(kid=None),
        r"kid 'new\nline'": key.sign(kid="new\nline"),
        "signature": key.sign(kid="two"),
        "lacks the claim aud": key.sign({"aud": None}),
        "iss is 'https://id.example/'": key.sign({"iss": "https://id.example/"}),
        "aud is ['account']": key.sign({"aud": ["account"]}),
        "expired 30 s ago": key.sign({"exp": NOW - 30}),
        "nbf is 30 s ahead": key.sign({"nbf": NOW + 30}),
        "exp is not a Unix time": key.sign({"exp": 1000 * NOW}),
        "sub is not a string": key.sign({"sub": 42}),
        "jti is not a string": key.sign({"jti": 42}),
        "name_claim": key.sign({"sub": None}),
    }
    for reason, token in tokens.items():
        caplog.clear()
        assert await authenticator.authenticate(token) is None
        (message,) = caplog.messages
        assert reason in message
        assert not any(part in message for part in token.split("."))


async def test_refused_tokens_cannot_flood_the_log(
    provider: Provider, key: Key, caplog: pytest.LogCaptureFixture
) -> None:
    """A reason gets one short warning a minute, and a request without a token gets none."""
    authenticator = provider.open()
    await authenticator.authenticate("")
    for second in range(90):
        provider.now = NOW + second
        await authenticator.authenticate(key.sign(kid=str(second) * 2000))
    assert [len(message) < 500 for message in caplog.messages] == [True, True]


async def test_an_accepted_token_expires(provider: Provider, key: Key) -> None:
    """A token that was verified before is refused from its expiry time on."""
    authenticator = provider.open(leeway_s=0)
    token = key.sign({"exp": NOW + 5})
    assert await authenticator.authenticate(token) == ALICE
    provider.now = NOW + 5
    assert await authenticator.authenticate(token) is None


@pytest.mark.parametrize(
    ("settings", "claims", "grant"),
    [
        ({}, {"scope": "read admin"}, Grant("alice", frozenset(("read", "admin")))),
        ({}, {"scope": ["write", "other", 1]}, Grant("alice", frozenset(("write",)))),
        ({}, {"scope": None}, Grant("alice", frozenset())),
        ({}, {"scope": {"read": True}}, Grant("alice", frozenset())),
        ({}, {"scope": "readwrite READ"}, Grant("alice", frozenset())),
        ({"scope_prefix": "kv:"}, {"scope": "kv:read write"}, Grant("alice", frozenset(("read",)))),
        ({"scope_claim": "roles"}, {"scope": "read", "roles": ["write"]}, Grant("alice", frozenset(("write",)))),
        ({"prefix_claim": "keys"}, {"keys": ["a/", "b/", 1]}, Grant("alice", ALICE.scopes, ("a/", "b/"))),
        ({"prefix_claim": "keys"}, {"keys": "a/"}, Grant("alice", ALICE.scopes, ("a/",))),
        ({"prefix_claim": "keys"}, {}, Grant("alice", ALICE.scopes, ())),
        *(
            ({"prefix_claim": "keys"}, {"keys": empty}, Grant("alice", ALICE.scopes, ()))
            for empty in list[object](("", [], [""], [None], [[]], [[""]], {}, {"": ""}, 0, False, True))
        ),
        ({"prefix_claim": "keys"}, {"keys": ["", "a/"]}, Grant("alice", ALICE.scopes, ("a/",))),
        ({"prefix_claim": "keys"}, {"keys": ["*", "all-keys"]}, Grant("alice", ALICE.scopes, ("*", "all-keys"))),
        ({"prefix_claim": "keys"}, {"scope": "read write all-keys"}, ALICE),
        ({"prefix_claim": "keys"}, {"scope": ["read", "write", "all-keys"], "keys": "a/"}, ALICE),
        ({"prefix_claim": "keys"}, {"scope": "all-keys"}, Grant("alice", frozenset())),
        ({"prefix_claim": "keys", "scope_prefix": "kv:"}, {"scope": "kv:read kv:write kv:all-keys"}, ALICE),
        ({"prefix_claim": "keys", "scope_prefix": "kv:"}, {"scope": "all-keys"}, Grant("alice", frozenset(), ())),
        *(({}, {"scope": empty}, Grant("alice", frozenset())) for empty in ("", " ", [], [""], "*", True)),
        ({"name_claim": "email"}, {"email": "a@b.example"}, Grant("a@b.example", ALICE.scopes)),
    ],
)
async def test_claims_determine_the_grant(
    provider: Provider, key: Key, settings: dict[str, Any], claims: dict[str, Any], grant: Grant
) -> None:
    """Name, scopes and key prefixes come from the configured claims; missing or invalid ones allow nothing."""
    assert await provider.open(**settings).authenticate(key.sign(claims)) == grant


async def test_null_claims_allow_nothing(provider: Provider, key: Key) -> None:
    """A claim that is null counts as missing."""
    token = jwt.encode({**CLAIMS, "scope": None, "keys": None}, key.signing_key, key.algorithm)
    assert await provider.open(prefix_claim="keys").authenticate(token) == Grant("alice", frozenset(), ())


async def test_caches_a_limited_number_of_tokens(provider: Provider, key: Key, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many valid tokens do not use up memory, and all of them are accepted."""
    monkeypatch.setattr("kvcore_auth_jwt.authenticator._MAX_CACHED_TOKENS", 3)
    authenticator = provider.open()
    tokens = [key.sign({"jti": str(number)}) for number in range(5)]
    for token in [*tokens, *tokens]:
        assert await authenticator.authenticate(token) == ALICE
    assert len(authenticator._verified) == 3


async def test_tokens_with_many_prefixes_take_limited_memory(
    provider: Provider, key: Key, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of these tokens takes over 50 KB, so three of them fit. A change of the keys frees their room."""
    monkeypatch.setattr("kvcore_auth_jwt.authenticator._MAX_CACHED_PREFIX_BYTES", 200_000)
    authenticator = provider.open(prefix_claim="keys")
    prefixes = ("ab",) * 1000

    for other_keys in ([], [Key("other").jwk]):
        provider.publish(key.jwk, *other_keys)
        provider.now += 1
        for number in range(5):
            token = key.sign({"jti": str(number), "keys": prefixes})
            assert await authenticator.authenticate(token) == Grant("alice", ALICE.scopes, prefixes)
        assert len(authenticator._verified) == 3


async def test_keys_are_rotated_without_a_restart(provider: Provider, make_key: MakeKey) -> None:
    """New keys are used within a second; tokens of a removed key are refused, even if they were accepted before."""
    old, new = make_key("one"), make_key("two")
    provider.publish(old.jwk)
    authenticator = provider.open()
    accepted, unseen = old.sign(), old.sign({"jti": "unseen"})
    assert await authenticator.authenticate(accepted) == ALICE
    for keys, old_grant, new_grant in (((old, new), ALICE, ALICE), ((new,), None, ALICE), ((), None, None)):
        provider.publish(*(key.jwk for key in keys))
        provider.now += 1
        assert await authenticator.authenticate(accepted) == old_grant
        assert await authenticator.authenticate(new.sign()) == new_grant
    assert await authenticator.authenticate(unseen) is None
    provider.publish(old.jwk)
    provider.now += 1
    assert await authenticator.authenticate(accepted) == ALICE


@pytest.mark.parametrize(
    "odd",
    [
        [{"kty": "RSA", "kid": "odd", "x5c": ["MIIB"]}],
        [{"kty": "RSA", "kid": "odd", "n": "", "e": "AA"}],
        [{"kty": "EC", "kid": "odd", "crv": "P-256", "x": "A" * 43, "y": "A" * 43}],
        [{"kty": "OKP", "kid": "odd", "crv": "Ed25519", "x": 1}],
        [{"kty": "future", "kid": "odd"}],
        [{"kty": ["EC"], "kid": "two"}],
        [{"kid": 1}],
        [None],
        [Key("twin").jwk, Key("twin").jwk],
    ],
)
async def test_an_unusable_key_is_skipped(
    provider: Provider, make_key: MakeKey, caplog: pytest.LogCaptureFixture, odd: list[Any]
) -> None:
    """The rest of the set takes effect, so a removed key is refused. A key that is listed twice is usable."""
    old, new = make_key("one"), make_key("two")
    provider.publish(old.jwk)
    authenticator = provider.open()

    provider.publish(*odd, new.jwk, new.jwk)
    provider.now += 1
    assert await authenticator.authenticate(old.sign()) is None
    assert await authenticator.authenticate(new.sign()) == ALICE
    assert caplog.text.count("skipping") == 1


@pytest.mark.parametrize("content", ['{"keys": [{"kty": "EC", ', '{"keys": "none"}', None])
async def test_a_broken_file_leaves_the_keys_in_force(
    provider: Provider, key: Key, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, content: str | None
) -> None:
    """If the file breaks or disappears, tokens are still accepted; the failure is logged and counted once."""
    monkeypatch.setattr("kvcore.system.reloading._INTERVAL_S", 0.0)
    failures: list[None] = []
    settings = JwtSettings(keys=str(provider.file), issuer="https://id.example", audience="kvcore")
    token = key.sign({"exp": 4_000_000_000, "nbf": None, "iat": None})
    async with open_jwt(settings, lambda: failures.append(None)) as authenticator:
        if content is None:
            provider.file.unlink()
        else:
            provider.file.write_text(content)
        for _ in range(3):
            assert await authenticator.authenticate(token) == ALICE
    assert len(failures) == 1
    (record,) = caplog.records
    assert str(provider.file) in record.message


@pytest.mark.parametrize(
    "text",
    ["", "[]", "{}", '{"keys": {}}', '{"keys": [1]}', '{"keys": [{"kid": "a"}]}', '{"keys": []}', "[" * 100_000],
    ids=lambda text: text[:20],
)
def test_refuses_a_file_that_is_not_a_key_set(provider: Provider, text: str) -> None:
    """A node does not start with a file that it cannot use, and names it."""
    provider.file.write_text(text)
    with pytest.raises(SettingsError, match=r"keys\.json"):
        provider.open()


@pytest.mark.parametrize(
    "change",
    [
        {"use": "enc"},
        {"key_ops": ["sign"]},
        {"alg": "ES384"},
        {"crv": "secp256k1"},
        {"kty": "oct", "k": "AAAA"},
        {"d": "AA"},
        {"kid": ["x"]},
        {"kid": 1},
    ],
    ids=str,
)
def test_refuses_unsuitable_keys(provider: Provider, key: Key, change: dict[str, Any]) -> None:
    """Keys for another purpose, secret keys and keys with an invalid id verify nothing."""
    provider.publish(key.jwk | change)
    with pytest.raises(SettingsError):
        provider.open()


def test_refuses_weak_and_ambiguous_keys(provider: Provider, make_key: MakeKey) -> None:
    """Neither an RSA key of 1,024 bits nor two keys with one id are used."""
    for keys in (
        [make_key("weak", "RS256", bits=1024).jwk],
        [make_key("one").jwk, make_key("two").jwk | {"kid": "one"}],
    ):
        provider.publish(*keys)
        with pytest.raises(SettingsError):
            provider.open()


def test_is_configured_like_a_backend(provider: Provider, key: Key) -> None:
    """`auth.mode = "jwt"` reads `[auth.jwt]`, and names an invalid setting."""
    flags = {
        "profile": "memory",
        "auth.mode": "jwt",
        "auth.jwt.keys": str(provider.file),
        "auth.jwt.audience": "kvcore",
    }
    with pytest.raises(SettingsError, match="issuer"):
        resolve(load_plugins(), environment={}, flags=flags)
    flags["auth.jwt.issuer"] = "https://id.example"
    assert resolve(load_plugins(), environment={}, flags=flags).flatten()["auth.jwt.issuer"] == "https://id.example"

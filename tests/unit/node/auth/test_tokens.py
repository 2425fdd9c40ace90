"""kvcore's own tokens: which are known, what they allow, and which descriptions of them are refused."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import get_args

import pytest

from kvcore.backends.authenticator import Authenticator, Grant, Scope
from kvcore.config.settings import Token
from kvcore.errors import ForbiddenError, SettingsError, UnauthenticatedError, UnavailableError
from kvcore.node.auth.token_row import MAX_TIME_MS
from kvcore.node.auth.tokens import TokenAuthenticator, hash_token, parse_tokens
from kvcore.system.reloading import reload_all
from kvcore.testing import AuthenticatorConformance
from kvcore.wire.tokens import new_token

SCOPES: tuple[Scope, ...] = get_args(Scope)


def token_toml(name: str, text: str, *extra_lines: str) -> str:
    """Return a token as a file describes it."""
    lines = [
        "[[tokens]]",
        f'name = "{name}"',
        f'sha256 = "{hash_token(text).hex()}"',
        *(extra_lines or ['scopes = ["read"]']),
    ]
    return "\n".join(lines) + "\n"


VALID = token_toml("one", "kvc_one")


def parse_tables(*tables: str) -> tuple[Token, ...]:
    """Return the tokens that these tables describe."""
    return parse_tokens("".join(tables).encode(), "tokens.toml")


class TestTokens(AuthenticatorConformance):
    """Tokens of the configuration and of a file conform to what is asked of authenticators."""

    @pytest.fixture
    def valid_tokens(self, tmp_path: Path) -> dict[str, Grant]:
        """Return a token of the configuration, and one of a file."""
        configured, from_file = new_token(), new_token()
        self.file = tmp_path / "tokens.toml"
        self.file.write_text(token_toml("from_file", from_file), encoding="utf-8")
        allowed = ('scopes = ["read", "write"]', 'prefixes = ["a/", "b/"]', "expires = 2030-01-01T00:00:01Z")
        expired = ('scopes = ["read"]', "expires = 2030-01-01T00:00:00Z")
        self.configured = parse_tables(
            token_toml("configured", configured, *allowed), token_toml("over", "kvc_over", *expired)
        )
        return {
            configured: Grant("configured", frozenset(("read", "write")), ("a/", "b/")),
            from_file: Grant("from_file", frozenset(("read",))),
        }

    @pytest.fixture
    def invalid_tokens(self) -> dict[str, str]:
        """Return an unknown token, one that expires now, and a digest."""
        return {"unknown": new_token(), "expired": "kvc_over", "digest": hash_token("kvc_over").hex()}

    @asynccontextmanager
    async def open_authenticator(self) -> AsyncIterator[Authenticator]:
        """Open it on the first of January 2030."""
        yield TokenAuthenticator(self.configured, str(self.file), clock=lambda: 1_893_456_000.0)


@pytest.mark.parametrize("expires", ["2030-01-01T00:00:00Z", "2030-01-01T02:00:00+02:00", "2029-12-31T16:00:00-08:00"])
@pytest.mark.parametrize(("now", "is_valid"), [(1_893_455_999, True), (1_893_456_000, False)])
async def test_a_token_expires_at_the_same_moment_in_any_time_zone(expires: str, now: int, is_valid: bool) -> None:
    """The offset of its expiry counts, and that of the machine does not."""
    tokens = parse_tables(f"{VALID}expires = {expires}")
    grant = await TokenAuthenticator(tokens, clock=lambda: now).authenticate("kvc_one")
    assert (grant is not None) == is_valid


@pytest.mark.parametrize("scope", SCOPES)
def test_a_scope_allows_itself_and_no_other(scope: Scope) -> None:
    """In particular `admin` allows neither reading nor writing."""
    grant = Grant("one", frozenset((scope,)))
    grant.check_scope(scope)
    grant.check(scope, "key")
    for other in set(SCOPES) - {scope}:
        with pytest.raises(ForbiddenError):
            grant.check_scope(other)
        with pytest.raises(ForbiddenError):
            grant.check(other, "key")


def test_only_keys_with_an_allowed_prefix_are_allowed() -> None:
    """A prefix is compared character by character, and without any prefix no key is allowed."""
    grant = Grant("one", frozenset(("read",)), ("a/", "b"))
    for key in ("a/", "a/b", "b", "b/c", "bc"):
        grant.check("read", key)
    for key in ("", "a", "A/", "c", " a/", "/a/", "ab", "a\\", "á/"):
        with pytest.raises(ForbiddenError):
            grant.check("read", key)
    with pytest.raises(ForbiddenError):
        Grant("one", frozenset(("read",)), ()).check("read", "key")


def test_a_new_token_is_recognisable_and_random() -> None:
    """It starts with kvc_, for scanners that look for secrets, and has 256 random bits."""
    tokens = {new_token() for _ in range(100)}
    assert len(tokens) == 100
    assert {(token[:4], len(token)) for token in tokens} == {("kvc_", 47)}


@pytest.mark.parametrize(
    "text",
    [token_toml("own", "kvc_new"), token_toml("new", "kvc_own"), token_toml("new", "kvc_new") * 2],
    ids=["name of the configuration", "digest of the configuration", "twice in the file"],
)
def test_names_and_digests_are_unique(text: str, tmp_path: Path) -> None:
    """A name says whose token is revoked, and a token allows one thing."""
    file = tmp_path / "tokens.toml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(SettingsError, match=r"own|new"):
        TokenAuthenticator(parse_tables(token_toml("own", "kvc_own")), str(file))


@pytest.mark.parametrize(
    ("part", "wrong"),
    [
        (VALID, "[[tokens]"),
        (VALID, "a = " + "9" * 5000),
        (VALID, "\udcff"),
        (VALID, "tokens = 1"),
        (VALID, 'other = "kvc_pasted"'),
        (hash_token("kvc_one").hex(), "kvc_pasted"),
        ('"one"', '""'),
        ('"one"', '"a b"'),
        ('"one"', '"-"'),
        ('["read"]', "[]"),
        ('["read"]', '["all"]'),
        ('["read"]', """["kvc_pasted '"]"""),
        ('["read"]', '["read"]\nprefixes = []'),
        ('["read"]', '["read"]\nexpires = 2030-01-01T00:00:00'),
        ('["read"]', '["read"]\nexpires = 2030-01-01'),
        ('["read"]', '["read"]\nother = "x"'),
    ],
)
def test_a_malformed_file_is_refused(part: str, wrong: str) -> None:
    """Nothing is guessed, and a token that was pasted in the wrong place is not repeated."""
    content = VALID.replace(part, wrong).encode(errors="surrogateescape")
    with pytest.raises(SettingsError, match=r"tokens\.toml") as caught:
        parse_tokens(content, "tokens.toml")
    assert "kvc_pasted" not in str(caught.value)


@pytest.mark.parametrize(
    ("expires", "expires_at_ms"), [("0001-01-01T00:00:00+12:00", 0), ("9999-12-31T23:59:59-12:00", MAX_TIME_MS)]
)
def test_an_extreme_expiry_becomes_a_time_that_can_be_shown(expires: str, expires_at_ms: int) -> None:
    """The list of tokens would otherwise fail."""
    (token,) = TokenAuthenticator(parse_tables(f"{VALID}expires = {expires}")).local_tokens()
    assert token.expires_at_ms == expires_at_ms


async def test_a_token_that_leaves_the_file_ends_only_its_own_blocks(tmp_path: Path) -> None:
    """The token begins no new block either. A timeout within a block is not taken for a revocation."""
    file = tmp_path / "tokens.toml"
    file.write_text(VALID + token_toml("two", "kvc_two"), encoding="utf-8")
    tokens = TokenAuthenticator((), str(file))

    async def wait(token: str) -> None:
        async with tokens.while_valid(token), asyncio.timeout(5):
            await asyncio.sleep(60)

    kept, revoked = (asyncio.create_task(wait(token)) for token in ("kvc_one", "kvc_two"))
    await asyncio.sleep(1)
    file.write_text(VALID, encoding="utf-8")
    reload_all()
    tokens.interrupt_invalid()
    await asyncio.sleep(0)  # the block is cancelled, but has not ended yet
    tokens.interrupt_invalid()

    errors = await asyncio.gather(kept, revoked, wait("kvc_two"), return_exceptions=True)
    assert list(map(type, errors)) == [TimeoutError, UnauthenticatedError, UnauthenticatedError]

    file.write_text(token_toml("three", "kvc_three"), encoding="utf-8")
    reload_all()
    assert [token.name for token in tokens.local_tokens()] == ["three"]

    tokens.forget_stored()  # this also looks for blocks of "kvc_one", which have all ended
    with pytest.raises(UnavailableError):
        await wait("kvc_two")

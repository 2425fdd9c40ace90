"""The conformance suite for authenticators: what they must refuse, and what they must not reveal."""

import asyncio
import logging
from abc import abstractmethod
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager

import pytest

from kvcore.backends.authenticator import Authenticator, Grant

_MALFORMED_TOKENS = (
    "",
    " ",
    ".",
    "..",
    "...",
    "null",
    "Bearer",
    "\x00",
    "é",
    "\ud800",
    "a" * 8192,
    "a.b.c",
    "." * 8192,
    "{}",
)


class AuthenticatorConformance:
    """Opens the authenticator for each test.

    A subclass defines `open_authenticator` and two fixtures. `valid_tokens` maps tokens to their grants.
    `invalid_tokens` maps descriptions to tokens that must be refused. Both fixtures run before `open_authenticator` is
    called.
    """

    pytestmark = pytest.mark.anyio

    @pytest.fixture(scope="session")
    @staticmethod
    def anyio_backend() -> tuple[str, dict[str, object]]:
        """Run on asyncio with uvloop, as a node does."""
        return "asyncio", {"use_uvloop": True}

    @abstractmethod
    def open_authenticator(self) -> AbstractAsyncContextManager[Authenticator]:
        """Open the authenticator."""

    @pytest.fixture
    async def authenticator(
        self, valid_tokens: Mapping[str, Grant], invalid_tokens: Mapping[str, str]
    ) -> AsyncIterator[Authenticator]:
        """Yield the open authenticator."""
        async with self.open_authenticator() as authenticator:
            yield authenticator

    async def test_a_good_token_gets_its_grant_each_time(
        self, authenticator: Authenticator, valid_tokens: Mapping[str, Grant]
    ) -> None:
        """A token gets the same grant in repeated and concurrent calls."""
        assert valid_tokens
        for token, grant in valid_tokens.items():
            assert await authenticator.authenticate(token) == grant
            assert await asyncio.gather(*(authenticator.authenticate(token) for _ in range(50))) == [grant] * 50

    async def test_a_bad_token_is_refused(
        self, authenticator: Authenticator, invalid_tokens: Mapping[str, str]
    ) -> None:
        """An invalid token gets None, even if it is sent twice."""
        assert invalid_tokens
        for _ in range(2):
            assert {
                reason: await authenticator.authenticate(token) for reason, token in invalid_tokens.items()
            } == dict.fromkeys(invalid_tokens)

    async def test_any_text_can_be_sent(self, authenticator: Authenticator) -> None:
        """Empty and malformed tokens get None, and raise no exception."""
        grants = {text: await authenticator.authenticate(text) for text in _MALFORMED_TOKENS}
        assert grants == dict.fromkeys(_MALFORMED_TOKENS)

    async def test_a_token_that_is_almost_right_is_refused(
        self, authenticator: Authenticator, valid_tokens: Mapping[str, Grant]
    ) -> None:
        """A token with one changed, missing or extra character is refused, even after the valid one was accepted."""
        for token in valid_tokens:
            await authenticator.authenticate(token)
            variants = [_change_character(token, index) for index in range(len(token))]
            for variant in (*variants, token[:-1], token[1:], token + "=", token + "A", " " + token, token + "\n"):
                assert await authenticator.authenticate(variant) is None

    async def test_no_token_leaks(
        self,
        authenticator: Authenticator,
        valid_tokens: Mapping[str, Grant],
        invalid_tokens: Mapping[str, str],
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        """Logs and grants contain no token, and no long part of one."""
        caplog.set_level(logging.DEBUG)
        grants = [repr(await authenticator.authenticate(token)) for token in (*valid_tokens, *invalid_tokens.values())]
        output = caplog.text + "".join(grants) + repr(authenticator)
        for token in valid_tokens:
            assert not any(token[index : index + 12] in output for index in range(len(token) - 11))

    async def test_opens_again_after_closing(self, valid_tokens: Mapping[str, Grant]) -> None:
        """Tokens still work after reopening."""
        for _ in range(2):
            async with self.open_authenticator() as authenticator:
                for token, grant in valid_tokens.items():
                    assert await authenticator.authenticate(token) == grant


def _change_character(token: str, index: int) -> str:
    return token[:index] + ("B" if token[index] != "B" else "C") + token[index + 1 :]

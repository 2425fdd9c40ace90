"""Authentication and authorization: finds the token of a request, and what it allows."""

import binascii
import logging
import re
import time
from typing import Any, Final, Literal

from litestar.handlers import BaseRouteHandler
from litestar.types import HTTPScope
from litestar.utils.path import normalize_path

from kvcore.backends.authenticator import ANONYMOUS, UNRESTRICTED, Authenticator, Grant
from kvcore.config.settings import AuthSettings
from kvcore.errors import ForbiddenError, KvcoreError, UnauthenticatedError, UnavailableError
from kvcore.http.browsers import PageGuard, is_from_browser, may_be_cross_origin, opens_page
from kvcore.http.forwarding import is_remote
from kvcore.http.problems import ProgramUnauthenticatedError
from kvcore.http.routing import RouteTable
from kvcore.http.scope import TOKEN_NAME
from kvcore.node.auth.authentication import check_grant, is_open_by_default, report_authenticator_bug
from kvcore.node.instance import Instance, Node
from kvcore.node.tiers.gate import Gate
from kvcore.system.environment import is_loopback
from kvcore.wire.validation.errors import InvalidRequestError

logger = logging.getLogger(__name__)

AccessRule = Literal["open", "token", "admin", "all-keys"]
"""`opt["access"]` of a route: the token that a request needs.

    open      no token
    token     any valid token; the handler checks each key
    admin     a token with the scope admin for all keys
    all-keys  a token that may read all keys (for GET, HEAD and OPTIONS) or write all keys (for other methods)
"""
OpenSetting = Literal["open_console", "open_docs", "open_health", "open_metrics"]
"""`opt["open_if"]` of a route: if this setting in `[auth]` is true, the route needs no token."""
SIGNS_IN: Final = "kvcore.signs_in"
"""A key in `opt` of a route: its handler also gets the browsers that open it without a token, and must refuse them."""

_GRANT: Final = "kvcore.grant"
_KEY: Final = "kvcore.key"
_BEARER: Final = re.compile(rb"[Bb][Ee][Aa][Rr][Ee][Rr] +([A-Za-z0-9._~+/-]+=*)")
_BASIC: Final = re.compile(rb"basic +([a-z0-9+/]+=*)", re.IGNORECASE)
_COOKIE: Final = re.compile(rb"(?:^|; ?)kvcore_token=([^;]*)")
_MAX_TOKEN_CHARS: Final = 8192
_READ_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
_MIN_WAIT_S: Final = 0.01
"""A request that has taken less time is not authorized again, because a plugin's authenticator may be costly."""


class RequestAuthorizer:
    """Checks the token of every request. On a node without tokens, it refuses the requests of foreign web pages.

    With `is_private`, it also refuses requests from other machines.
    """

    def __init__(
        self,
        routes: RouteTable,
        auth: AuthSettings,
        checker: Authenticator | PageGuard,
        gate: Gate | None = None,
        *,
        is_private: bool = False,
    ) -> None:
        self._gate = gate or Gate()
        self._checker = checker
        self._is_private = is_private
        self._routes = routes
        self._auth = auth

    async def authorize(self, scope: HTTPScope) -> Grant:
        """Return what a request may do, and keep it in the scope for `get_grant`.

        Raises:
            InvalidRequestError: `Host` is missing or repeated, or is not a name of this node.
            UnauthenticatedError: the request needs a valid token.
            ForbiddenError: the token does not allow anything at this path, or the node has no tokens, and a foreign
                page or another machine has sent the request.
            UnavailableError: the token cannot be checked now.
        """
        headers = dict(scope["headers"])
        has_repeated_header = len(headers) != len(scope["headers"])  # type: ignore[arg-type]  # it has a length
        if b"host" not in headers or has_repeated_header:
            _check_host_count(scope)

        # A node without tokens has a `PageGuard`, and every request that passes the guard may do everything.
        if isinstance(self._checker, PageGuard):
            if self._is_private and is_remote(scope):
                raise ForbiddenError(
                    "this node has no tokens, so it serves only its own machine, also behind a proxy: add tokens, or set"
                    ' auth.mode = "none" to let everybody who can connect read and write'
                )
            self._checker.check(scope["method"], scope["path"], headers)
            # The gate stops all use of the tiers. This also hides the routes that need none, such as `/admin/config`.
            if self._gate.is_refused and self._find_rule(scope["method"], scope["path"]) != "open":
                raise self._gate.build_error()
            grant = UNRESTRICTED
        else:
            grant = await self._authenticate(self._checker, scope)

        scope[_GRANT] = grant  # type: ignore[typeddict-unknown-key]  # applications may add keys
        return grant

    async def authorize_after_wait(self, scope: HTTPScope, started_at: float) -> None:
        """Check the token of an authorized request again, if it has waited since `started_at` (`time.perf_counter`).

        Call this after a wait whose length the client chooses. Otherwise a client could begin requests in advance, and
        use them after its token was revoked. The errors are those of `authorize`.
        """
        if isinstance(self._checker, PageGuard) or time.perf_counter() - started_at < _MIN_WAIT_S:
            return

        grant = await self._authenticate(self._checker, scope)
        if grant != get_grant(scope):  # the handler checks keys with the earlier grant
            message = "the permissions of the token changed during the request: send the request again"
            raise UnavailableError(message, outcome="not-applied")

    async def _authenticate(self, authenticator: Authenticator, scope: HTTPScope) -> Grant:
        """Return what the token of a request allows, if that satisfies the access rule of the route."""
        rule = self._find_rule(scope["method"], scope["path"])
        if rule == "open":
            return ANONYMOUS

        try:
            grant = await authenticator.authenticate(extract_token(scope))
            check_grant(grant)
        except UnauthenticatedError as error:
            raise _build_refusal(scope, str(error)) from None
        except KvcoreError:
            raise
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything
            raise report_authenticator_bug(authenticator, error) from None

        if grant is None and self._offers_sign_in(scope):
            scope[SIGNS_IN] = True  # type: ignore[typeddict-unknown-key]  # applications may add keys
            return ANONYMOUS
        if grant is None:
            hint = "send it as `Authorization: Bearer …`, or as the password of Basic authentication"
            raise _build_refusal(scope, f"this needs a valid token: {hint}")

        scope[TOKEN_NAME] = grant.name  # type: ignore[typeddict-unknown-key]  # applications may add keys

        # The empty prefix stands for all keys. With the rule "token", the handler checks each key itself.
        if rule == "admin":
            grant.check("admin", "")
        elif rule == "all-keys":
            grant.check("read" if scope["method"] in _READ_METHODS else "write", "")
        return grant

    def _offers_sign_in(self, scope: HTTPScope) -> bool:
        handler = self._routes.find(scope["path"]).get(scope["method"])
        return handler is not None and SIGNS_IN in handler.opt and opens_page(dict(scope["headers"]))

    def _find_rule(self, method: str, path: str) -> AccessRule:
        """Return the rule of the handler that serves a request.

        If the path has no handler for this method, return the rule that all handlers of the path share. Without a
        declared rule, return the strict default.
        """
        handlers = self._routes.find(path)
        if method in handlers:
            rule = self._get_declared_rule(handlers[method])
        else:
            rules = set(map(self._get_declared_rule, handlers.values()))
            rule = rules.pop() if len(rules) == 1 else None
        if rule:
            return rule

        is_admin_path = f"{normalize_path(path)}/".startswith("/admin/")
        return "admin" if is_admin_path else "all-keys"

    def _get_declared_rule(self, handler: BaseRouteHandler) -> AccessRule | None:
        setting = handler.opt.get("open_if")
        return "open" if setting and getattr(self._auth, setting) else handler.opt.get("access")


def build_authorizer(instance: Instance, routes: RouteTable, *, is_mounted: bool) -> RequestAuthorizer:
    """Return the authorizer of a node or worker. With `is_mounted`, another server chooses the address."""
    settings = instance.settings
    gate = instance.tiers["store"].gate
    if instance.authenticator is not None:
        return RequestAuthorizer(routes, settings.auth, instance.authenticator, gate)

    # `Host` can be checked for programs only if the process knows all its names. If other machines can reach it, they
    # may use a name that it does not know, such as the name of a service in Kubernetes.
    if not isinstance(instance, Node):
        knows_names = is_loopback(settings.worker.host)
    elif is_mounted:
        knows_names = is_open_by_default(instance.resolved) or bool(settings.http.hosts)
    else:
        knows_names = is_loopback(settings.http.host) or bool(settings.http.hosts)

    guard = PageGuard(
        routes, hosts=settings.http.hosts, origins=settings.http.cors_origins, programs_use_any_host=not knows_names
    )
    is_private = isinstance(instance, Node) and is_open_by_default(instance.resolved)  # a worker serves no keys
    return RequestAuthorizer(routes, settings.auth, guard, gate, is_private=is_private)


def get_grant(scope: Any) -> Grant:
    """Return what an authorized request may do."""
    grant: Grant = scope[_GRANT]
    return grant


def needs_sign_in(scope: Any) -> bool:
    """Return True if a request has no valid token, and has reached its handler only because of `SIGNS_IN`."""
    return SIGNS_IN in scope


def set_request_key(scope: Any, key: str) -> None:
    """Keep the key of a request for the log."""
    scope[_KEY] = key


def get_request_key(scope: Any) -> str:
    """Return the key of a request, or "" if it has no key, has many, or was refused before the key was read."""
    key: str = scope.get(_KEY, "")
    return key


def _check_host_count(scope: HTTPScope) -> None:
    count = sum(name == b"host" for name, _ in scope["headers"])
    if count > 1 or (not count and scope["http_version"] != "1.0"):
        raise InvalidRequestError("a request must have exactly one Host")


def _build_refusal(scope: HTTPScope, message: str) -> UnauthenticatedError:
    """Return the error for a request without a valid token.

    Only programs get a challenge for Basic authentication, because a browser would ask its user for a password.
    """
    is_browser = is_from_browser(dict(scope["headers"]))
    return UnauthenticatedError(message) if is_browser else ProgramUnauthenticatedError(message)


def extract_token(scope: HTTPScope) -> str:
    """Return the token of a request, or "" if there is none, or more than one.

    Raises:
        UnauthenticatedError: a page of another origin may have made a browser send Basic credentials.
    """
    credentials = [value for name, value in scope["headers"] if name == b"authorization"]
    if not credentials and scope["path"] == "/changes":
        # EventSource cannot send headers, so this path takes the token from a cookie. That is safe because the path
        # changes nothing, and other sites cannot read its responses.
        cookies = b"; ".join(value for name, value in scope["headers"] if name == b"cookie")
        credentials = [b"Bearer " + token for token in _COOKIE.findall(cookies)]

    if len(credentials) != 1:
        return ""
    authorization = credentials[0]
    if len(authorization) > _MAX_TOKEN_CHARS:
        logger.debug("refused a token: it is too long, because Authorization may have %d characters", _MAX_TOKEN_CHARS)
        return ""

    bearer = _BEARER.fullmatch(authorization)
    if bearer is not None:
        return bearer[1].decode()

    basic = _BASIC.fullmatch(authorization)
    if basic is None:
        return ""
    if may_be_cross_origin(dict(scope["headers"])):
        raise UnauthenticatedError("a browser must send the token as `Authorization: Bearer …`, not as a password")

    bearer = _BEARER.fullmatch(b"Bearer " + _decode_password(basic[1]))  # the password must have the form of a token
    return bearer[1].decode() if bearer else ""


def _decode_password(credentials: bytes) -> bytes:
    """Return the password in Basic credentials (RFC 7617), or nothing if they are invalid."""
    try:
        return binascii.a2b_base64(credentials, strict_mode=True).partition(b":")[2]
    except binascii.Error:
        return b""

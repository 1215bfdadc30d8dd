"""The login of the web process: HTTP Basic authentication of a user with the right `monitor`.

Invariant: a login is needed once the configuration or any process says that the cluster requires users. Otherwise only
other accounts need one. While the metadata is unreachable, the last known users apply.
"""

import asyncio
import logging
from base64 import b64decode
from contextlib import suppress

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from shardkv.base.accounts import is_own_account
from shardkv.errors import AuthError, UnavailableError
from shardkv.servers.web.collector import Collector
from shardkv.topology.users import ANONYMOUS, UserDocument
from shardkv.transport.address import is_loopback
from shardkv.transport.loop import Backoff
from shardkv.transport.passwords import Passwords
from shardkv.transport.security.access import Rights
from shardkv.wire.hello import other_account
from shardkv.wire.messages import NAME_LENGTH_MAX, Login

log = logging.getLogger(__name__)

REFRESH_WAIT_S = 0.5
CHALLENGE = {"WWW-Authenticate": 'Basic realm="shardkv", charset="UTF-8"'}
POLL_HEADER = "x-shardkv-poll"
"""Marks the requests of an open page. It asks for a login by itself, where a challenge would make it look offline."""


class WebLogin:
    """Decides who may see the page and the metrics."""

    def __init__(
        self,
        collector: Collector,
        *,
        required: bool,
        is_open: bool = False,
        allows_anonymous: bool = True,
        serves_all_accounts: bool = False,
        old_owner: int | None = None,
    ) -> None:
        """`is_open`: it asks for no login, although the cluster has users. That is a part of an old access.

        `old_owner`: the account that owned the cluster before its adoption.
        """
        self._serves_all_accounts = serves_all_accounts
        self._old_owner = old_owner
        self._is_open = is_open
        self._anonymous = ANONYMOUS if allows_anonymous else ""
        self._collector = collector
        self._required = required
        self._passwords = Passwords()
        self._users: dict[str, UserDocument] | None = None
        self._refresh: asyncio.Task[None] | None = None

    @property
    def required(self) -> bool:
        self._required = self._required or self._collector.requires_users
        return self._required and not self._is_open

    async def is_stranger(self, request: Request) -> bool:
        """Return whether a request needs a login because of its account."""
        account = request.state.account
        if self._serves_all_accounts or is_own_account(account) or (account and account == self._old_owner):
            return False
        if self._collector.serves_all_accounts is None or _login_of(request) is None:
            await self._collector.snapshot()  # not before each scrape, which would take twice as long in an outage
        return not self._collector.serves_all_accounts

    async def refusal(self, request: Request) -> Response | None:
        """Return the response that refuses a request; None: it is allowed, and `request.state.rights` is set."""
        host = request.client.host if request.client else ""
        challenge = None if POLL_HEADER in request.headers else CHALLENGE
        try:
            users, login = await self._current_users(), _login_of(request)
            user = users.get(login.user if login else self._anonymous) or UserDocument("")
            rights = Rights(user.name, user.grants)
            may_monitor = "monitor" in rights.everywhere
            if (login or not may_monitor) and request.scope["scheme"] != "https" and not is_loopback(host):
                return PlainTextResponse("A login from another machine needs TLS; see docs/security.md.\n", 403)
            if login is not None:
                await self._passwords.check(login, user.credentials, host)
        except AuthError as error:
            return PlainTextResponse(f"{error}\n", 401, challenge)
        except UnavailableError as error:
            return PlainTextResponse(f"{error}\n", 503)
        if may_monitor:
            request.state.rights = rights
            return None
        reason = "" if login or self.required else f"{other_account()}\n"
        # Not 403, after which a browser would never ask for another login.
        return PlainTextResponse(f"{reason}Log in as a user with the right 'monitor'.\n", 401, challenge)

    async def load(self) -> None:
        """Load the users and a first view of the cluster, so that an outage before the first visit locks nobody out."""
        backoff = Backoff()
        while not any(each.role == "router" for each in (await self._collector.snapshot()).processes):
            await backoff.pause()
        await self._fetch()
        log.info("web_has_cluster")

    async def _current_users(self) -> dict[str, UserDocument]:
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._fetch())
        await asyncio.wait([self._refresh], timeout=None if self._users is None else REFRESH_WAIT_S)
        if self._users is None:
            hint = "Check that it runs, and that `shardkv web` has its secret (--secret-file)."
            raise UnavailableError("Cannot load the users of the cluster.", hint=hint)
        return self._users

    async def _fetch(self) -> None:
        users, _ = await self._collector.query("user_documents", list[UserDocument])
        if users is not None:
            self._users = {user.name: user for user in users}


def _login_of(request: Request) -> Login | None:
    scheme, _, encoded = request.headers.get("authorization", "").partition(" ")
    with suppress(ValueError):
        if scheme.lower() == "basic":
            user, _, password = b64decode(encoded).partition(b":")
            return Login(user.decode()[:NAME_LENGTH_MAX], password)
    return None

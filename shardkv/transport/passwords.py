"""Checks logins without letting them slow down the process.

Invariants: a token, and a password that was right before, never wait. Other passwords are hashed one at a time, in a
thread, and the host and the name with the fewest recent attempts go first. Unknown users get the same work and answer.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic
lazy import hmac  # it loads OpenSSL

from shardkv.errors import AuthError, Overloaded
from shardkv.topology.users import Credential
from shardkv.transport.refusal_log import RefusalLog
from shardkv.transport.security.credentials import find_credential, is_token
from shardkv.wire.frames import encode
from shardkv.wire.hello import WRONG_LOGIN
from shardkv.wire.messages import Login

WAITING_MAX = 16
REMEMBERED_MAX = 4096
FAILURE_DELAY_S = 0.1
WRONG_HASH_INTERVAL_S = 0.5


@dataclass
class _Attempt:
    login: Login
    credentials: Sequence[Credential]
    host: str
    done: asyncio.Event


class Passwords:
    """The password checks of one process."""

    def __init__(self) -> None:
        self._key = os.urandom(32)
        self._right: dict[bytes, Credential] = {}
        self._wrong: set[bytes] = set()
        """Results, by a keyed hash of the login and the user's credentials."""
        self._waiting: dict[bytes, _Attempt] = {}
        self._hashing = b""
        self._attempts: Counter[str | tuple[str, str]] = Counter()
        """The number of attempts since the queue was last empty: by host, and by host and name."""
        self._worker: asyncio.Task[None] | None = None
        self._refusals = RefusalLog()

    async def check(self, login: Login, credentials: Sequence[Credential], host: str) -> Credential:
        """Return the credential that matches a login from `host`. Raises AuthError, Overloaded."""
        is_decided = True
        if is_token(login.password):
            found = find_credential(login.password, credentials)
        else:
            key = hmac.digest(self._key, encode((login, credentials)), "sha256")
            if key not in self._right and key not in self._wrong:
                await self._enqueue(key, _Attempt(login, credentials, host, asyncio.Event())).done.wait()
            found, is_decided = self._right.get(key), key in self._wrong
        if found is not None:
            return found
        self._refusals.add("login_failed", host)  # without the name, which may be a password in the wrong place
        await asyncio.sleep(FAILURE_DELAY_S)
        if not is_decided:
            raise Overloaded("Too many passwords are waiting to be checked.", hint="Retry, or use a token.")
        hint = "The password ends in a newline; remove it." if login.password.endswith((b"\n", b"\r")) else ""
        raise AuthError(WRONG_LOGIN, hint=hint)

    def _enqueue(self, key: bytes, attempt: _Attempt) -> _Attempt:
        """Return the attempt to wait for: equal ones share a hash. If too many wait, the last in line is dropped."""
        if key in self._waiting:
            return self._waiting[key]
        if len(self._attempts) > REMEMBERED_MAX:
            self._attempts.clear()
        self._attempts.update((attempt.host, (attempt.host, attempt.login.user)))
        self._waiting[key] = attempt
        if len(self._waiting) > WAITING_MAX:
            last = max((one for one in reversed(self._waiting) if one != self._hashing), key=self._rank)
            self._waiting.pop(last).done.set()
        if self._worker is None or self._worker.done():
            self._worker = asyncio.create_task(self._work())
        return attempt

    def _rank(self, key: bytes) -> tuple[int, int]:
        attempt = self._waiting[key]
        return self._attempts[attempt.host], self._attempts[attempt.host, attempt.login.user]

    async def _work(self) -> None:
        while self._waiting:
            self._hashing = key = min(self._waiting, key=self._rank)
            attempt, started_at = self._waiting[key], monotonic()
            try:
                found = await asyncio.to_thread(find_credential, attempt.login.password, attempt.credentials)
            finally:
                self._waiting.pop(key).done.set()
            for results in (self._right, self._wrong):
                if len(results) >= REMEMBERED_MAX:
                    results.clear()
            if found is not None:
                self._right[key] = found
            else:
                self._wrong.add(key)
                await asyncio.sleep(started_at + WRONG_HASH_INTERVAL_S - monotonic())
        self._attempts.clear()

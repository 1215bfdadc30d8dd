"""What the session of a text protocol knows of its peer's login."""

from collections.abc import Sequence
from functools import partial

from shardkv.transport.security.access import Rights
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.transport.serving.server_view import ServerView
from shardkv.wire.messages import NAME_LENGTH_MAX, PASSWORD_BYTES_MAX, Login
from shardkv.wire.spans import Span
from shardkv_router.protocols.steps import Steps, wait_for


class PeerLogin:
    """Logs a peer in. The guard itself checks the frames of its commands."""

    def __init__(self, server: ServerView, peer: ServerHandshake) -> None:
        self.server = server
        self.guard = server.guard
        self.peer = peer

    @property
    def is_needed(self) -> bool:
        """Whether the peer may do nothing before it logs in. Never true without `guard.checks_all`."""
        return self.guard.rights_of(self.peer) is None

    @property
    def has_other_account(self) -> bool:
        """Whether its account is why the peer needs a login, and it has not logged in yet."""
        return self.peer.is_stranger and not self.peer.user

    @property
    def user(self) -> str:
        return self.peer.user

    @property
    def rights(self) -> Rights | None:
        """The peer's rights. After any change of them, this is another object."""
        return self.guard.rights_of(self.peer)

    @property
    def may_monitor(self) -> bool:
        rights = self.guard.rights_of(self.peer)
        return rights is not None and "monitor" in rights.everywhere

    def prefixes(self, right: str, keyspace: str) -> tuple[bytes, ...]:
        """Return the prefixes of the keys that the peer may read or write."""
        rights = self.guard.rights_of(self.peer)
        return () if rights is None else rights.prefixes(right, keyspace)

    def check_write(self, keyspace: str, keys: Sequence[bytes]) -> None:
        """Raise AuthError if the peer's grants lack one of these keys.

        A command that writes in several frames calls this first, because the guard would pass some of them.
        """
        if (rights := self.guard.rights_of(self.peer)) is not None:
            rights.check_keys("write", keyspace, keys)

    def check_read(self, keyspace: str, span: Span) -> None:
        """Raise AuthError unless the peer may read a range. For a command whose reads do not pass the guard."""
        if (refusal := self.guard.refusal_of(self.peer)) is not None:
            raise refusal
        assert self.rights is not None
        self.rights.check_range("read", keyspace, *span)

    def log_in(self, user: bytes, password: bytes) -> Steps[None]:
        """Raises AuthError, UnavailableError."""
        name = user[: 4 * NAME_LENGTH_MAX].decode(errors="replace")
        return wait_for(partial(self.guard.log_in, self.peer, Login(name, password[: PASSWORD_BYTES_MAX + 1])))

"""The server's side of the handshake on one connection, and who its peer has proved to be.

`shardkv.wire.hello` describes the hellos.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from typing import Protocol

from shardkv.base.accounts import is_own_account, peer_account
from shardkv.base.system import peer_process
from shardkv.errors import AuthError, RemoteProtocolError, ShardKVError, UnavailableError
from shardkv.limits import ANNOUNCED, Limits
from shardkv.topology.users import Credential
from shardkv.transport.address import format_address, is_beside, is_loopback, link_to
from shardkv.transport.refusal_log import RefusalLog
from shardkv.transport.security.access import Rights
from shardkv.transport.serving.usage import Usage
from shardkv.wire.clients import ClientLabel, label_of
from shardkv.wire.frames import Call, Request
from shardkv.wire.hello import (
    CHALLENGE_BYTES,
    Identity,
    LinkInfo,
    answer_challenge,
    check_hello,
    is_proof,
    tls_required,
)
from shardkv.wire.messages import Hello, Op
lazy from shardkv.transport.old_access import OldAccess


class AccessRules(Protocol):
    """Who may use a server. `Guard` implements and describes the members."""

    old_access: OldAccess | None
    allows_anonymous: bool
    requires_tls: bool
    requires_users: bool
    serves_all_accounts: bool

    def rights_of(self, peer: ServerHandshake) -> Rights | None: ...


class HandshakeServer(Protocol):
    """The server that a handshake speaks for. `Server` implements and describes the members."""

    me: Callable[[], Identity]
    limits: Limits
    loop: asyncio.AbstractEventLoop
    refusals: RefusalLog
    shares_port: bool
    socket: str | None

    @property
    def guard(self) -> AccessRules: ...


class ServerHandshake:
    """Answers the hellos of one peer."""

    def __init__(self, server: HandshakeServer, transport: asyncio.BaseTransport) -> None:
        self._server = server
        self._get_info = transport.get_extra_info
        sock = transport.get_extra_info("socket")
        self._uses_socket = sock is not None and sock.family == socket.AF_UNIX
        """Whether the peer uses the Unix socket, which only the user of this process and root can connect to."""
        self.secret: bytes | None = None
        """The secret of the cluster that the peer has proved to know."""
        self._expected_proofs: dict[bytes, bytes] = {}
        """The proof that the peer must send, by secret."""
        peername = None if self._uses_socket else self._get_info("peername")
        self.link = LinkInfo() if self._uses_socket else link_to(peername, self._get_info("fingerprint"))
        self._address = format_address(self.link.host, peername[1]) if peername else ""
        self.client_name = self._process = ""
        """What the peer calls itself. Untrusted."""
        self.usage = Usage(server.loop.time())
        old = server.guard.old_access
        self.old_peer = None if old is None else old.peer_of(self._get_info, uses_socket=self._uses_socket)
        rules = old if old is not None and old.covers(self._get_info("sockname")) else server.guard
        self.allows_anonymous: bool = rules.allows_anonymous
        self.requires_users: bool = rules.requires_users
        self._serves_all_accounts = rules.serves_all_accounts and not self.requires_users
        may_use_account = not (self._uses_socket or self.requires_users)
        is_remote = self._serves_all_accounts and not is_loopback(self.link.host)
        self.account = peer_account(sock) if may_use_account and sock is not None and not is_remote else None
        """The user id of the peer on this machine, if that matters and can be determined."""
        self.is_stranger = may_use_account and not (self._serves_all_accounts or is_own_account(self.account))
        """Whether the peer needs a login or the secret only because of its account."""
        self.lacks_tls = rules.requires_tls and not self._uses_socket and not self.link.fingerprint
        """Whether the peer lacks the required TLS. It can then only ask for the path of the Unix socket."""
        self.user = ""
        self.credential: Credential | None = None
        """What the peer logged in with. It has the rights of `user` as long as this stays valid."""
        self.is_logging_in = False
        self.rights: Rights | None = None
        """The cache of `Guard.rights_of`."""

    def label(self) -> ClientLabel:
        """Return the peer as a client. One that reports no process counts as that of its address."""
        if not (self._address or self._process):
            sock = self._get_info("socket") if self._uses_socket else None
            pid, program = (0, "") if sock is None else peer_process(sock)
            self._process = f"{program} pid {pid}" if pid else ""
        address = self._address or self._process or "local"
        return label_of(self.client_name, self.user, self._process, self.link.host or "local", address)

    @property
    def trusted(self) -> bool:
        """Whether the peer may change the cluster: it uses the Unix socket, or knows the secret.

        A server without a socket, a secret and users trusts every peer that it serves. A login gives this up.
        """
        server = self._server
        if self.user or self.lacks_tls:
            return False
        if self.secret or self._uses_socket:
            return True
        if self.is_stranger:
            return False
        return server.socket is None and server.me().secret is None and not server.guard.requires_users

    @property
    def is_owner(self) -> bool:
        """Whether the peer is the cluster's owner: by the Unix socket, by the secret, or by its account.

        An account counts only on loopback, and where no login is required. A peer that logs in gives this up.
        """
        if self.user or self.lacks_tls:
            return False
        return bool(self.secret) or self._uses_socket or is_own_account(self.account)

    @property
    def depends_on_old_access(self) -> bool:
        """Whether the peer of an adopted router may lack the TLS and the login that all other processes require."""
        has_both = self.link.fingerprint and (self.user or self.secret)
        return self._server.guard.old_access is not None and not has_both

    def accept(self, request: Request) -> tuple[Hello, Hello]:
        """Return the hello in the first request of the peer, and our answer. Raises ProtocolError, AuthError.

        The answer names our Unix socket if the peer can use it.
        """
        if not isinstance(request, Call) or request.op != Op.HELLO:
            raise RemoteProtocolError("The first request of a connection must be a hello.")
        try:
            hello = Hello.decode(request.payload)
        except ShardKVError as error:
            raise RemoteProtocolError(error.message) from error
        me, path = self._server.me(), self._server.socket
        check_hello(me, hello)
        self.client_name, self._process = hello.client_name or "", hello.process or ""
        can_use_socket = is_beside(hello.end, self._get_info("peername"), self._get_info("sockname"))
        if self.lacks_tls and not (can_use_socket and path):
            raise tls_required()
        guard, lacked = self._server.guard, "account" if self.is_stranger else "login"
        return hello, me.hello(
            ordered=hello.ordered,
            limits=[getattr(self._server.limits, name) for name in ANNOUNCED],
            socket=path if can_use_socket else None,
            shares_port=self._server.shares_port,
            tls_name=None if me.tls is None else me.tls.name,
            requires_users=self.requires_users,
            needs="tls" if self.lacks_tls else None if guard.rights_of(self) else lacked,
            serves_all_accounts=self._serves_all_accounts,
        )

    def check_secret(self, hello: Hello) -> Hello:
        """Answer a later hello, in which the peer proves that it knows the secret. Raises AuthError."""
        me = self._server.me()
        if self.lacks_tls:
            raise tls_required()
        if hello.challenge is not None:
            reply, self._expected_proofs = answer_challenge(
                me, hello, os.urandom(CHALLENGE_BYTES), self.link.fingerprint
            )
            return reply
        expected, self._expected_proofs = self._expected_proofs, {}
        proved = [secret for secret in expected if is_proof(hello.proof, expected[secret])]
        if not proved:
            self._server.refusals.add("secret_refused", self.link.host, peer=hello.name)
            raise AuthError(
                f"The {hello.role} {hello.name!r} did not prove that it has the secret of this cluster.",
                hint="Copy the secret of the cluster to all its machines.",
            )
        if proved[0] not in me.secrets():  # no AuthError, which is final: the peer may have the new one by now
            raise UnavailableError("The cluster's secret has changed during the handshake.")
        self.secret, self.rights = proved[0], None
        return me.hello()

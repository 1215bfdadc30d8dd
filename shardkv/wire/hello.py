"""The handshake: creates hellos and checks those of the peer. Pure; the transports send them.

A client runs `greet`. If the answer names a Unix socket, it tries to continue there, with `greet` again. Then it runs
`authenticate` on the connection that it keeps.

Invariant: if two processes belong to different clusters or run incompatible releases, they exchange only the error that
says so.

Between machines, both sides prove that they know the cluster's secret, without sending it. After the first hello:

    client  hello  challenge = C
    server  hello  challenge = S, proof = HMAC-SHA256(secret, "server" C S F)
    client  hello  proof = HMAC-SHA256(secret, "client" C S F)

F is the SHA-256 of the server's certificate, and empty without TLS. While the secret is being changed, a server that
has two sends a proof of each, and the client answers with the newest that both have.

Invariant: a proof covers both challenges and the side that sends it, so it cannot be replayed or reflected. With
TLS it cannot be relayed either.

`hmac` loads OpenSSL, more than 1 MB, so only connections with proofs import it.
"""

import os
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any
lazy from hmac import HMAC, compare_digest

import msgspec

from shardkv.base.this_program import process_name, signature
from shardkv.errors import AuthError, ClusterMismatch, RemoteProtocolError, UnavailableError, VersionMismatch
from shardkv.public import public
from shardkv.version import OLDEST_SUPPORTED, __version__
from shardkv.wire.messages import FEATURES, MAGIC, PROTOCOL_VERSION, Hello, Lineage, Login, Op
lazy from shardkv.base.secret_file import SecretFile

CHALLENGE_BYTES = 16
ROLES = ("client", "router", "node", "meta", "launcher")
WEB_PROCESS = "web"
"""The name of the web process, whose role is that of a client."""
ADMIN_CLIENT = "admin"
"""The name in the hello of an `Admin`."""
WAITS_FOR_CLOCK = ", which waits for its clock"
"""Follows the name of a node that has not started for that reason."""

OnHello = Callable[[Hello], None]
Exchange = Generator[tuple[Op, Hello | Login], msgspec.Raw, Hello]
"""A part of the client's handshake. It yields calls, is sent their answers, and returns the server's hello."""


@public("shardkv")
class TlsError(AuthError):
    """The TLS handshake with one address failed; another address of the cluster may work."""


WRONG_LOGIN = "The user name or the password is wrong."


class LinkInfo(msgspec.Struct, frozen=True):
    """What carries a connection. Default: a Unix socket."""

    host: str = ""
    """IP address of the other side."""
    is_private: bool = True
    """Whether no network sees the plain text: it is TLS, loopback or a Unix socket."""
    fingerprint: bytes = b""
    """With TLS: SHA-256 of the server's certificate."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a process, which it sends in its hello."""

    role: str
    name: str
    cluster_id: str | None = None
    """None: unknown. So it is for a client, and for a process that has not reached the metadata store yet."""
    incarnation: int = 0
    secret: "bytes | SecretFile | None" = field(default=None, repr=False)  # noqa: UP037
    """Secret of the cluster. A process that has it requires the other side to prove that it has it, too."""
    tls: Any = field(default=None, repr=False, compare=False)
    """The process's `shardkv.transport.tls.Tls`, for the transports; None: plain text."""
    login: Login | None = field(default=None, repr=False, compare=False)
    has_other_routers: bool = field(default=False, compare=False)
    is_hurried: bool = field(default=False, compare=False)
    takes_extensions: bool = field(default=False, compare=False)
    """All three as in `Hello`."""
    lineage: Lineage | None = field(default=None, compare=False)
    bond: Any = field(default=None, repr=False, compare=False)
    """A client's `ClusterBond`, which the transports ask about each router."""
    client_name: str | None = field(default=None, compare=False)
    """The name under which operators see a client. Empty: the program, host and pid."""

    def secrets(self) -> tuple[bytes, ...]:
        """Return the secrets that are valid now, the newest last."""
        if self.secret is None:
            return ()
        return (self.secret,) if isinstance(self.secret, bytes) else self.secret.current()

    def hello(self, **fields: Any) -> Hello:
        """Create a hello. `fields`: other fields of `Hello`."""
        fields.setdefault("features", 0 if self.role == "client" else FEATURES)
        fields.setdefault("has_other_routers", self.has_other_routers)
        fields.setdefault("is_hurried", self.is_hurried)
        fields.setdefault("takes_extensions", self.takes_extensions)
        fields.setdefault("lineage", self.lineage)
        fields.setdefault("release", __version__)
        if self.client_name is not None:
            fields |= {"client_name": self.client_name or signature(), "process": process_name()}
        return Hello(MAGIC, PROTOCOL_VERSION, self.role, self.name, self.cluster_id, self.incarnation, **fields)


def greet(me: Identity, expected: Identity | None, end: str | None, check: OnHello | None = None) -> Exchange:
    """Exchange the first hellos. `end`: as in `Hello`. Raises the errors of `check_hello` and `check`."""
    peer = Hello.decode((yield Op.HELLO, me.hello(end=end)))
    check_hello(me, peer, expected=expected)
    if check is not None:
        check(peer)
    if me.tls is not None and expected is None and end is not None:
        me.tls.learn(peer)
    return peer


def authenticate(me: Identity, peer: Hello, link: LinkInfo) -> Exchange:
    """Prove the secret and log in, if `me` has the means. `peer`: the result of `greet`. Raises AuthError."""
    if peer.needs == "tls":
        raise tls_required()
    if peer.needs in ("login", "account") and me.login is None and me.secret is None:
        raise login_required() if peer.needs == "login" else other_account()
    if me.secret is not None and link.host:
        challenge = os.urandom(CHALLENGE_BYTES)
        answer = Hello.decode((yield Op.HELLO, me.hello(challenge=challenge)))
        yield Op.HELLO, prove(me, answer, challenge, link.fingerprint)
    if me.login is not None:
        if not link.is_private:
            raise password_needs_tls()
        yield Op.AUTH, me.login
    return peer


def tls_required() -> AuthError:
    return AuthError(
        "This port requires TLS, but the connection is plain text.",
        hint="Turn TLS on in the client, with the cluster's CA: pass ca_file, or set SHARDKV_CA_FILE.",
    )


def login_required() -> AuthError:
    return AuthError(
        "This cluster requires authentication.",
        hint="Log in with a user and a password; commands read SHARDKV_USER and SHARDKV_PASSWORD.",
    )


def other_account() -> AuthError:
    return AuthError(
        "Without a login, this cluster serves only the account that runs it, and root. This connection is from another "
        "account, or from one that cannot be determined.",
        hint="Log in as a user (see `shardkv user --help`), or start the cluster with --insecure.",
    )


def password_needs_tls() -> AuthError:
    return AuthError("A password may cross a network only with TLS.", hint="Pass ca_file, or set SHARDKV_CA_FILE.")


def check_hello(me: Identity, peer: Hello, *, expected: Identity | None = None) -> None:
    """Check a peer's hello. `expected`: the role, and optionally the name, that the peer must have.

    Raises RemoteProtocolError if the peer is not shardkv or not the expected process, VersionMismatch, ClusterMismatch.
    """
    if peer.magic != MAGIC or peer.role not in ROLES:
        raise RemoteProtocolError("The peer does not speak the shardkv protocol.")
    if peer.protocol != PROTOCOL_VERSION:
        raise VersionMismatch(
            f"The {peer.role} {peer.name!r} speaks protocol version {peer.protocol}, this {me.role} speaks "
            f"version {PROTOCOL_VERSION}.",
            hint="Install the same version of shardkv on both.",
        )
    if peer.is_unsupported:
        raise VersionMismatch(
            f"The {peer.role} {peer.name!r} runs a release before {OLDEST_SUPPORTED}, which cannot work with "
            f"{__version__}.",
            hint=f"Stop its cluster, install shardkv {__version__}, and start it on the same directories.",
        )
    if me.cluster_id and peer.cluster_id and me.cluster_id != peer.cluster_id:
        raise ClusterMismatch(
            f"The {peer.role} {peer.name!r} belongs to cluster {peer.cluster_id}, this {me.role} {me.name!r} "
            f"to cluster {me.cluster_id}.",
            hint="Check the addresses and the data directories.",
        )
    if expected is not None and peer.name == expected.name + WAITS_FOR_CLOCK:
        raise UnavailableError(f"Node {expected.name} waits, because its clock is ahead.", detail={"clock_ahead": True})
    if expected is not None and (expected.role != peer.role or (expected.name and expected.name != peer.name)):
        raise RemoteProtocolError(
            f"Expected the {expected.role} {expected.name!r} at this address and met the {peer.role} {peer.name!r}."
        )


def answer_challenge(
    me: Identity, peer: Hello, challenge: bytes, fingerprint: bytes = b""
) -> tuple[Hello, dict[bytes, bytes]]:
    """Return the server's answer to a client's challenge, with `challenge` as its own.

    Also returns the proof that it then expects for each secret.
    Raises AuthError if this process has no secret, and RemoteProtocolError.
    """
    if me.secret is None:
        raise AuthError(
            f"The {me.role} {me.name!r} has no secret of its cluster.",
            hint="Give the secret to all processes of the cluster, or to none.",
        )
    if peer.challenge is None or len(peer.challenge) != CHALLENGE_BYTES:
        raise RemoteProtocolError(f"A challenge has {CHALLENGE_BYTES} bytes.")
    secrets, ours = me.secrets(), challenge + fingerprint
    expected = {secret: _proof(secret, b"client", peer.challenge, ours) for secret in secrets}
    first, *newer = (_proof(secret, b"server", peer.challenge, ours) for secret in secrets)
    return me.hello(challenge=challenge, proof=first, new_proof=newer[0] if newer else None), expected


def prove(me: Identity, peer: Hello, challenge: bytes, fingerprint: bytes = b"") -> Hello:
    """Check the server's answer to `challenge`, and return the client's last hello. Requires that `me` has a secret.

    Raises AuthError if the server does not have the same secret.
    """
    theirs = (peer.challenge or b"") + fingerprint
    if len(peer.challenge or b"") == CHALLENGE_BYTES:
        for secret in reversed(me.secrets()):
            expected = _proof(secret, b"server", challenge, theirs)
            if is_proof(peer.proof, expected) or is_proof(peer.new_proof, expected):
                return me.hello(proof=_proof(secret, b"client", challenge, theirs))
    raise AuthError(
        f"The {peer.role} {peer.name!r} does not have the secret that this {me.role} has.",
        hint="Copy the secret of the cluster to all its machines.",
    )


def is_proof(given: bytes | None, expected: bytes | None) -> bool:
    """Compare two proofs in constant time. False if either is None."""
    return given is not None and expected is not None and compare_digest(given, expected)


def _proof(secret: bytes, side: bytes, client: bytes, server: bytes) -> bytes:
    # Unlike `hmac.digest`, this keeps the GIL. So no other thread can fork while it holds a lock of OpenSSL.
    return HMAC(secret, side + client + server, "sha256").digest()

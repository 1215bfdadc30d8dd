"""TLS without I/O: certificates that follow their files, and the encryption of one connection.

`tls_transport.py` runs a `TlsStream` on an event loop, and `client/blocking/tls_socket.py` on a blocking socket.
`ssl` takes time and memory to load, so import these modules only when TLS is on.

Invariants: a peer's certificate is always verified. Files that cannot be loaded never replace those in use, and neither
does a certificate that clients would refuse while they accept the current one.

Loading certificates, starting a connection and each step of its handshake hold `fork_lock`. They release the GIL and
take locks that all threads share, of the context and of OpenSSL. A child that inherited one would hang when it
connects. Encryption uses only the state of its connection, which a child drops.
"""

import logging
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
lazy import hashlib

from shardkv.base.forks import fork_lock
from shardkv.errors import ConfigError
from shardkv.limits import KIB, MIB
from shardkv.transport.address import is_socket
from shardkv.transport.certificate_check import chain_expiry, new_context, refusal
from shardkv.wire.hello import TlsError
from shardkv.wire.messages import Hello

log = logging.getLogger(__name__)

RECORD_BYTES = 16 * KIB
"""Maximum plain text in a TLS record. A peer can use a record only once it is complete."""
RELOAD_INTERVAL_S = 0.5
FILE_BYTES_MAX = 4 * MIB
MEMBER_MARK = b"shardkv-member"
"""The cluster's own processes offer this as a protocol (ALPN), which no server selects. It shows in their first
message, so that their handshakes can go first. It proves nothing, and gives no right."""

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\w+/=\s]*-----END CERTIFICATE-----")
_NOT_YET_VALID, _EXPIRED, _WRONG_PURPOSE, _WRONG_HOST, _WRONG_IP = 9, 10, 26, 62, 64
_RENEW_HINT = (
    "Renew it, or its CA, and check the clock of this machine. "
    "On machines of `host up`, run `shardkv host renew-certificates --join cluster.join`."
)


@dataclass(frozen=True, slots=True)
class Contexts:
    """One state of the files."""

    client: ssl.SSLContext
    server: ssl.SSLContext | None = None
    fingerprint: bytes = b""
    expires_s: int | None = None
    """Unix time at which the first certificate of the chain that clients use expires."""
    certificate: bytes = b""
    authorities: Sequence[bytes] = ()
    """The certificate and the authorities are in DER form."""


class Tls:
    """The TLS settings of a client or, with a certificate, of a server. Raises ConfigError.

    Without `ca_file`, the CAs of the system are trusted. `name` and `mode`: as in the section [tls].
    """

    def __init__(
        self, ca_file: str, cert_file: str = "", key_file: str = "", *, name: str = "", mode: str = "require"
    ) -> None:
        self.ca_file = ca_file
        self.name = name
        self.mode = mode
        self._is_remote = False
        self._is_member = bool(name)
        self._paths = (ca_file, cert_file, key_file)
        self._contents = tuple(map(_read, self._paths))
        self._contexts = self._new_contexts(self._contents)
        self._checked_at = monotonic()
        self.problem = ""
        """Why the files were not loaded at the last check; empty if they are in use."""

    def contexts(self) -> Contexts:
        """Return the contexts for a new connection, after loading files that have changed."""
        if monotonic() - self._checked_at > RELOAD_INTERVAL_S:
            self._checked_at = monotonic()
            try:
                contents = tuple(map(_read, self._paths))
                if contents != self._contents:
                    loaded = self._new_contexts(contents)
                    self._check_replacement(loaded)
                    self._contexts, self._contents = loaded, contents
                    log.info("certificates_reloaded")
                self.problem = ""
            except ConfigError as error:
                if error.message != self.problem:
                    log.warning("certificates_not_reloaded reason=%r", error.message)
                self.problem = error.message
        return self._contexts

    def _new_contexts(self, contents: tuple[bytes, ...]) -> Contexts:
        with fork_lock():
            contexts = _load(self._paths, contents)
        if self._is_member:  # only now: a context must not change while other threads connect with it
            contexts.client.set_alpn_protocols([MEMBER_MARK.decode()])
        return contexts

    def _check_replacement(self, new: Contexts) -> None:
        """Raise ConfigError if `new` fails the strictest test that the certificate in use passes.

        That need not be the first test: on one machine, a public certificate works without the cluster's name or CA.
        """
        old = self._contexts
        if not self._is_member or old.server is None or new.server is None:
            return
        for old_trusted, new_trusted, name in (
            (old.authorities, new.authorities, self.name),
            (old.authorities, new.authorities, None),
            ([old.certificate], [new.certificate], None),
        ):
            if old_trusted and refusal(old.server, old_trusted, name) is None:
                if (error := refusal(new.server, new_trusted, name)) is None:
                    return
                problem = (
                    _problem_of(error, self.name)[0]
                    if isinstance(error, ssl.SSLCertVerificationError)
                    else "is unusable"
                )
                raise ConfigError([f"Clients would refuse this certificate: it {problem}."], where=self._paths[1])

    def accept(self) -> TlsStream:
        """Start the server's side of a connection."""
        contexts = self.contexts()
        assert contexts.server is not None
        return TlsStream(contexts.server, None, contexts.fingerprint)

    def connect(self, host: str, *, is_entry: bool) -> TlsStream | None:
        """Start the client's side of a connection; None: it is plain. Raises OSError.

        `is_entry`: the user gave `host`, so the certificate must have it. Addresses from the cluster may change at any
        time, so there the certificate must have the cluster's name.
        """
        if is_socket(host) and self._is_remote:  # any local user could listen at that path, without a certificate
            raise ConnectionRefusedError("it is a Unix socket of another machine")
        if self.mode == "accept" or is_socket(host):
            return None
        name = host if is_entry and not self._is_member else self.name or host
        try:
            return TlsStream(self.contexts().client, name)
        except ValueError:
            raise OSError(f"{name!r} is not a valid host name") from None

    def learn(self, hello: Hello) -> None:
        """Take the cluster's name from the hello of a verified router."""
        if not self._is_member:
            self.name, self._is_remote = hello.tls_name or "", hello.socket is None


class TlsStream:
    """Encrypts and decrypts one connection. Its methods raise ssl.SSLError, which is an OSError."""

    def __init__(self, context: ssl.SSLContext, peer_name: str | None, fingerprint: bytes = b"") -> None:
        self.context = context
        self._received, self._to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        with fork_lock():
            self._tls = context.wrap_bio(self._received, self._to_send, peer_name is None, peer_name)
        self.fingerprint = fingerprint
        """SHA-256 of the server's certificate. A client has it after the handshake."""
        self.ended = False
        """Whether the peer has announced the end of its data."""

    def shake(self, data: bytes) -> bool:
        """Continue the handshake, and return whether it is complete. Then send `output()`, also after an error."""
        self._received.write(data)
        try:
            with fork_lock():
                self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        if not self._tls.server_side:
            self.fingerprint = hashlib.sha256(self._tls.getpeercert(binary_form=True) or b"").digest()
        return True

    def output(self) -> bytes:
        return self._to_send.read()

    def encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the record for at most RECORD_BYTES."""
        self._tls.write(data)
        return self._to_send.read()

    def records(self, data: bytes | bytearray | memoryview) -> list[bytes]:
        """Return the records for data of any size. Encrypting it at once would leave a buffer of that size behind."""
        view = memoryview(data)
        return [self.encrypt(view[at : at + RECORD_BYTES]) for at in range(0, len(view), RECORD_BYTES)]

    def decrypt(self, data: bytes) -> bytes:
        """Add received data, and return the plain text of all complete records."""
        received, pieces = self._received, []
        received.write(data)
        try:
            while received.pending and not self.ended:
                piece = self._tls.read(RECORD_BYTES)
                self.ended = not piece
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.ended = True
        return b"".join(pieces)

    def end(self) -> bytes:
        """Return the record that announces the end of our data."""
        with suppress(ssl.SSLError):
            self._tls.unwrap()
        return self.output()

    def explain(self, error: ssl.SSLError, peer: str) -> TlsError:
        """Return the error for a failed handshake with `peer`."""
        return explain(error, peer, self._tls.server_hostname or "")


def explain(error: ssl.SSLError, peer: str, name: str) -> TlsError:
    """Return the error for a failed handshake with `peer`, whose certificate had to have `name`."""
    if isinstance(error, ssl.SSLCertVerificationError):
        problem, hint = _problem_of(error, name)
        return TlsError(f"The TLS certificate of {peer} {problem}.", hint=hint)
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return TlsError(f"The port of {peer} does not use TLS.", hint="Turn TLS on there, or connect without it.")
    return TlsError(f"The TLS handshake with {peer} failed: {_reason(error)}.")


def _problem_of(error: ssl.SSLCertVerificationError, name: str) -> tuple[str, str]:
    """Return what is wrong with a certificate, as the predicate of a sentence, and a hint."""
    unknown_ca = f"was not issued by a trusted CA ({error.verify_message})"
    wrong_name = f"is not valid for the host name {name!r}", "Use a name that it has, or add this one to it."
    return {
        _NOT_YET_VALID: ("is not valid yet", "Check the clocks of both machines."),
        _EXPIRED: ("has expired", _RENEW_HINT),
        _WRONG_PURPOSE: ("is not valid for a server", "Issue it with the extended key usage serverAuth."),
        _WRONG_HOST: wrong_name,
        _WRONG_IP: wrong_name,
    }.get(error.verify_code, (unknown_ca, "Pass the cluster's CA as ca_file, or in SHARDKV_CA_FILE."))


def _reason(error: Exception) -> str:
    return (getattr(error, "reason", None) or "invalid data").lower().replace("_", " ")


def _read(path: str) -> bytes:
    if not path:
        return b""
    try:
        with open(path, "rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError([f"Cannot read this file for TLS: {error.strerror}."], where=path) from error


def _certificates(content: bytes, path: str) -> list[bytes]:
    """Return the certificates of a PEM file in DER form."""
    with suppress(ValueError):
        if found := [ssl.PEM_cert_to_DER_cert(text.decode()) for text in _CERTIFICATE.findall(content)]:
            return found
    raise ConfigError(["The file has no valid certificate. Pass a PEM file, with BEGIN CERTIFICATE."], where=path)


def _load(paths: tuple[str, ...], contents: tuple[bytes, ...]) -> Contexts:
    ca_file, cert_file, key_file = paths
    authorities = _certificates(contents[0], ca_file) if ca_file else []
    client = new_context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        client.load_verify_locations(cadata=b"".join(authorities)) if ca_file else client.load_default_certs()
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError([f"The certificate of the CA is damaged: {_reason(error)}."], where=ca_file) from error
    if not cert_file:
        return Contexts(client)
    chain, server = _certificates(contents[1], cert_file), new_context(ssl.PROTOCOL_TLS_SERVER)
    server.num_tickets = 0  # a client takes any data on an idle connection for its end
    try:
        for context in (client, server):
            context.load_cert_chain(cert_file, key_file, password="")
    except OSError as error:
        problem = f"This is not the key of {cert_file} as PEM without a passphrase: {_reason(error)}."
        raise ConfigError([problem], where=key_file) from error
    expires_s = chain_expiry(server, chain[0], authorities)
    return Contexts(client, server, hashlib.sha256(chain[0]).digest(), expires_s, chain[0], authorities)

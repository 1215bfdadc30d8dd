"""Judges the certificate of a server as its clients will: by a handshake in memory.

OpenSSL then chooses the chain, so expired or unrelated certificates elsewhere in the files do not count.
"""

import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

_VALIDITY = re.compile(rb"\x30[\x1e\x20\x22]" + 2 * rb"(?:\x17\x0d|\x18\x0f)(\d{12,14}Z)")
"""The two times in the DER form of a certificate."""
NO_CHECK_TIME = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which `ssl` has no name for."""
_FLIGHTS_MAX = 4


def new_context(protocol: int) -> ssl.SSLContext:
    """Return a context without certificates. It trusts each CA that is added to it, root or not."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def refusal(server: ssl.SSLContext, authorities: Sequence[bytes], name: str | None) -> ssl.SSLError | None:
    """Return the error of a client that trusts these CAs, in DER form, and checks `name`; None: it connects."""
    try:
        _verified_chain(server, authorities, name)
    except ssl.SSLError as error:
        return error
    return None


def chain_expiry(server: ssl.SSLContext, certificate: bytes, authorities: Sequence[bytes]) -> int:
    """Return the Unix time from which clients with these CAs refuse the server, whose own certificate is given.

    If several of the CAs verify it, as after a CA was issued again with the same key, the longest chain in time counts.
    """
    for flags in (0, NO_CHECK_TIME):
        remaining, expiries = list(authorities), []
        with suppress(ssl.SSLError, ValueError):
            while remaining:
                chain = _verified_chain(server, remaining, None, flags)
                expiries.append(min(map(expiry_of, chain)))
                remaining.remove(chain[-1])
        if expiries:
            return max(expiries)
    return expiry_of(certificate)


def _verified_chain(
    server: ssl.SSLContext, authorities: Sequence[bytes], name: str | None, flags: int = 0
) -> list[bytes]:
    """Return the chain from the server's certificate to a trusted one. Raises ssl.SSLError."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = name is not None
    context.verify_flags |= flags
    context.load_verify_locations(cadata=b"".join(authorities))
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server, server_hostname=name)
    peer = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, peer) * _FLIGHTS_MAX:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.get_verified_chain()


def expiry_of(certificate: bytes) -> int:
    """Return the Unix time at which a certificate in DER form expires."""
    found = _VALIDITY.search(certificate)
    text = found[2].decode() if found else ""
    try:
        return int(datetime.strptime(text, f"{'%y' if len(text) == 13 else '%Y'}%m%d%H%M%S%z").timestamp())
    except ValueError:
        return 0  # no peer accepts such a certificate

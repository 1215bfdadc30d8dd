"""Finds out when the certificates of etcd's members expire, also after they have."""

import asyncio
import ssl
from collections.abc import Sequence

from shardkv.transport.address import Address, format_address
from shardkv.transport.certificate_check import NO_CHECK_TIME, expiry_of, new_context

TIMEOUT_S = 1.5


async def member_expiries(endpoints: Sequence[Address], tls_files: tuple[str, str, str]) -> dict[str, int]:
    """Return a Unix time for each member that answers, by "etcd at ADDRESS"."""
    ca_file, cert_file, key_file = tls_files
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= NO_CHECK_TIME  # nothing is sent on these connections
    try:
        context.load_verify_locations(ca_file) if ca_file else context.load_default_certs()
        if cert_file:
            context.load_cert_chain(cert_file, key_file, password="")
    except OSError:  # the files are just being replaced
        return {}
    expiries = await asyncio.gather(*(_expiry_at(endpoint, context) for endpoint in endpoints))
    return {
        f"etcd at {format_address(*endpoint)}": expiry
        for endpoint, expiry in zip(endpoints, expiries, strict=True)
        if expiry is not None
    }


async def _expiry_at(endpoint: Address, context: ssl.SSLContext) -> int | None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            _, reader = await asyncio.get_running_loop().create_connection(_ExpiryReader, *endpoint, ssl=context)
    except OSError:
        return None
    return reader.expiry


class _ExpiryReader(asyncio.Protocol):
    """Reads the certificate right after the handshake: etcd then closes the connection if ours has expired."""

    expiry: int | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.expiry = expiry_of(transport.get_extra_info("ssl_object").getpeercert(binary_form=True))
        transport.close()

"""Opens an outgoing connection on an event loop: a Unix socket, TCP, or TLS over TCP."""

import asyncio

from shardkv.transport.address import Address, check_not_itself, connected_socket, format_address, is_socket
lazy from shardkv.transport.tls import TlsStream
lazy from shardkv.transport.tls_transport import TlsConnector


async def dial(address: Address, protocol: asyncio.Protocol, tls: TlsStream | None) -> None:
    """Connect `protocol` to `address`. Raises OSError, TlsError."""
    if is_socket(address[0]):
        await asyncio.get_running_loop().create_unix_connection(lambda: protocol, sock=connected_socket(address[0]))
    elif tls is None:
        await _over_tcp(address, protocol)
    else:
        connector = TlsConnector(tls, protocol, format_address(*address))
        await connector.run(await _over_tcp(address, connector))


async def _over_tcp(address: Address, protocol: asyncio.Protocol) -> asyncio.Transport:
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, *address)
    try:
        if (sock := transport.get_extra_info("socket")) is not None:
            check_not_itself(sock)
    except OSError:
        transport.abort()
        raise
    return transport

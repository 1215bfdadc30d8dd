"""Tests whether TCP ports can be reached. A server does that for `host check`, which cannot see its own firewall."""

import asyncio
import socket
from collections.abc import Sequence

from shardkv.errors import AuthError
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Dial, DialReply

CONNECT_TIMEOUT_S = 5.0
"""The kernel sends three attempts in this time, so a lost packet does not count as a firewall."""


async def answer_dial(me: Identity, request: Dial) -> DialReply:
    """Raises AuthError in a cluster without a secret, where any peer would count as the owner."""
    if me.secret is None:
        raise AuthError("Only a process with the cluster's secret tests ports.")
    return DialReply(await port_states(request.host, request.ports))


async def port_states(host: str, ports: Sequence[int]) -> list[str]:
    """Connect to all ports at once, and send nothing. Returns a state of `DialReply` for each."""
    return await asyncio.gather(*(_state_of(host, port) for port in ports))


async def _state_of(host: str, port: int) -> str:
    loop = asyncio.get_running_loop()
    try:
        addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError, ValueError:
        return "silent"
    state = "silent"
    for *_, address in addresses:  # one by one, since asyncio would merge their errors
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                transport, _ = await loop.create_connection(asyncio.Protocol, str(address[0]), port)
        except ConnectionRefusedError:
            state = "refused"
        except OSError:
            continue
        else:
            transport.close()
            return "open"
    return state

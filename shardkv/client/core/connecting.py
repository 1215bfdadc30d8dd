"""What the connections of both clients share: the deadline of a request, and the errors of a failed connect."""

import errno
from collections.abc import Sequence

from shardkv.base.this_machine import start_hint
from shardkv.client.core.cluster_folder import ClusterFolder
from shardkv.errors import ClientClosed, RouterUnavailable
from shardkv.transport.address import Address, format_address, is_loopback

CTX = 1
"""Context id of the client's keyspace on each of its connections."""
ANSWER_MARGIN_S = 0.1
"""The deadline sent to the server is earlier than ours by this much, or by a third of the remaining time if that is
less. So the server's own timeout error, which says more than ours, still arrives in time."""
SLOW_NODE_PATIENCE = 3
"""A node that has just kept a request waiting may be silent this many times as long as another. It is probably busy,
and dropping the connection would send it all requests again, and leave the outcomes of the writes unknown. If it is
frozen after all, its failover takes about as long."""
REFUSED_S = 0.3
"""How long a client that has never reached a router retries while all addresses on this machine refuse connections:
most likely no cluster is running. A client that has reached a router before retries until the timeout of the call."""


def deadline_to_send_ms(remaining_s: float) -> int:
    """Return the time in milliseconds to allow the server, if `remaining_s` remains here. At least 1 ms."""
    allowed_s = remaining_s - ANSWER_MARGIN_S if remaining_s > 3 * ANSWER_MARGIN_S else remaining_s * 2 / 3
    allowed_ms = int(allowed_s * 1000)
    return allowed_ms if allowed_ms > 0 else 1


def closed_error() -> ClientClosed:
    return ClientClosed("This client was closed.", hint="Create a new one.")


def no_router_error(reasons: dict[str, str], timeout_s: float) -> RouterUnavailable:
    """Return the error for a failed connect. `reasons`: the last error of each address."""
    address_texts = "; ".join(f"{address}: {reason}" for address, reason in reasons.items())
    return RouterUnavailable(
        f"No router could be reached within {timeout_s:g} s ({address_texts}).",
        detail={"addresses": list(reasons)},
        hint=start_hint("Is the cluster running? `shardkv cluster up` starts one."),
    )


def nothing_runs(address: Address, error: BaseException | None) -> bool:
    """Return whether `error` proves that no process listens on `address`: this machine refused the connection."""
    # For a name with several addresses, such as localhost, asyncio combines their errors to one string.
    refused = isinstance(error, ConnectionRefusedError) or f"[Errno {errno.ECONNREFUSED}]" in str(error)
    return refused and is_loopback(address[0])


def nothing_runs_error(addresses: Sequence[Address], folder: ClusterFolder | None) -> RouterUnavailable:
    """Return the error for a client that has never reached a router and finds none running on this machine."""
    address_texts = [format_address(*address) for address in addresses]
    hint = "Start a cluster with `shardkv cluster up`, or pass the address of a running one."
    if folder is not None:
        hint = f"The cluster in {folder.path} is stopped, or still starting. `{folder.start_command}` starts it."
    return RouterUnavailable(
        f"No shardkv router is running at {' or '.join(address_texts)}: connection refused.",
        detail={"addresses": address_texts},
        hint=start_hint(hint),
    )

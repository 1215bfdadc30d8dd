"""Measures the pauses of a metadata process while it checks the others, so that its status does not blame them.

Its timeouts also run while it is swapped out or waits for a CPU, so it can miss the answers of healthy peers.
"""

import asyncio
from collections.abc import Awaitable

from shardkv.control.status.diagnosis import with_findings
from shardkv.control.status.findings import finding
from shardkv.control.status.status import Status

TICK_S = 0.05
STARVED_S = 0.5
"""Pauses that add up to this can make a peer miss its timeout, which is a second at least."""


async def with_pauses[T](check: Awaitable[T]) -> tuple[T, float]:
    """Return the result of a check, and for how many seconds this process did not run during it."""
    loop, task = asyncio.get_running_loop(), asyncio.ensure_future(check)
    paused_s = 0.0
    try:
        while not task.done():
            due_at = loop.time() + TICK_S
            await asyncio.wait([task], timeout=TICK_S)
            late_s = loop.time() - due_at
            paused_s += late_s if late_s > TICK_S else 0.0
        return task.result(), paused_s
    finally:
        task.cancel()


def has_silent_peers(status: Status) -> bool:
    """Return whether the status has any finding that a missed answer could explain."""
    return (
        bool(status.store_problem)
        or any(node.state == "not answering" for node in status.nodes)
        or any(process.state != "serving" for process in status.processes)
    )


def without_blame(status: Status, name: str, paused_s: float) -> Status:
    """Name the pauses in a status, and remove its steps for the operator, since any may rest on a missed answer."""
    text = (
        f"Metadata process {name} did not run for {paused_s:.1f} s while it checked the others, so those that seem not "
        "to answer may be healthy. Its machine is overloaded, or short of memory: relieve it, then ask again."
    )
    kept = [each for each in status.findings if not each.steps]
    return with_findings(status, [finding("metadata_overloaded", name, text), *kept])

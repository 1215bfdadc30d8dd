"""Reports the start of a process to systemd, for units with `Type=notify`; see sd_notify(3).

`systemctl start` then fails if the process does, and otherwise returns when it is ready. A process that still waits for
others after WAIT_S also counts as started, and `systemctl status` shows why it waits. Without that limit, the first
machine of a cluster would not finish booting before the second one is up.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress

WAIT_S = 10.0
POLL_INTERVAL_S = 0.1


async def report_start(unready: Callable[[], str]) -> None:
    """Report until the process is ready, then wait to be cancelled. `unready` returns why it is not, or ""."""
    loop = asyncio.get_running_loop()
    path, end, sent = os.environ.get("NOTIFY_SOCKET"), loop.time() + WAIT_S, ""
    while path:
        reason = unready()
        message = f"STATUS={reason}\n" + ("READY=1\n" if not reason or loop.time() >= end else "")
        if message != sent and _send(path, message):
            sent = message
            if not reason:
                break
        await asyncio.sleep(POLL_INTERVAL_S)
    await loop.create_future()


def _send(path: str, message: str) -> bool:
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0)
        sock.sendto(message.encode(), f"\0{path[1:]}" if path.startswith("@") else path)
        return True
    return False

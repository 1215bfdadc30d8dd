"""The background threads of a blocking client. The simulation replaces `start_loop`.

They avoid `threading`, which takes locks: a signal handler may call the client at any point.
"""

from __future__ import annotations

import _thread
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio


def start_thread(run: Callable[[], object]) -> None:
    """Start a thread that does not keep the process alive. Raises RuntimeError if no more can be started."""
    _thread.start_new_thread(run, ())


def start_loop() -> asyncio.AbstractEventLoop:
    """Run a new event loop in a thread, until it is stopped. Raises RuntimeError, and OSError without descriptors."""
    import asyncio  # most blocking clients never need it

    loop = asyncio.SelectorEventLoop()

    def run() -> None:
        loop.run_forever()
        loop.close()

    try:
        start_thread(run)
    except RuntimeError:
        loop.close()
        raise
    return loop

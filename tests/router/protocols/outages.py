"""Outages that last as long as a test needs."""

import signal
from contextlib import contextmanager


@contextmanager
def restarts_held(world):
    """A node that is killed during the block restarts only after it."""
    world.kill("launcher", number=signal.SIGSTOP)
    try:
        yield
    finally:
        world.kill("launcher", number=signal.SIGCONT)

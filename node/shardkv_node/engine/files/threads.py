"""Starts the background threads of the engine."""

import threading
from collections.abc import Callable


def start_thread(run: Callable[[], object], name: str) -> threading.Thread | None:
    """Start a daemon thread. Returns None if the system allows no more threads now."""
    thread = threading.Thread(target=run, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        return None
    return thread

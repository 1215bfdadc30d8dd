"""Lets a command clean up before a signal ends it."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import click

NAMES = ("SIGHUP", "SIGQUIT", "SIGTERM", "SIGALRM", "SIGUSR1", "SIGUSR2", "SIGXCPU", "SIGVTALRM", "SIGPROF", "SIGPWR")
"""The signals that other processes send, and that end a Python program at once."""


@contextmanager
def unwinding_on_signals() -> Iterator[None]:
    """Treat the first such signal like Ctrl-C and ignore further ones, then let it end the process.

    A signal that is ignored, as under nohup, stays ignored.
    """
    received: list[int] = []

    def interrupt(number: int, frame: object) -> None:
        if not received:
            received.append(number)
            raise KeyboardInterrupt

    try:
        with ExitStack() as handlers:
            for number in [getattr(signal, name) for name in NAMES if hasattr(signal, name)]:
                if threading.current_thread() is threading.main_thread() and signal.getsignal(number) == signal.SIG_DFL:
                    handlers.callback(signal.signal, number, signal.SIG_DFL)
                    signal.signal(number, interrupt)
            yield
    finally:
        if received:
            signal.signal(received[0], signal.SIG_DFL)
            signal.raise_signal(received[0])
            raise click.exceptions.Exit(128 + received[0])  # process 1 of a container survives that

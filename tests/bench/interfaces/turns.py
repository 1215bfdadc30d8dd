"""What a row and a turn are, and how a turn is timed."""

import resource
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

from tests.bench.interfaces.stores import ComparedStore
from tests.bench.stores import BenchStore

drain = partial(deque, maxlen=0)


@dataclass(frozen=True)
class Turn:
    run: Callable[[], object]
    prepare: Callable[[], object] = lambda: None
    """Runs before each turn, and is not timed."""
    writes: bool = False
    """The turn includes the background work that it starts."""

    def cpu_s(self, store: ComparedStore, idle_share: float) -> float:
        """Run once. Return the CPU time of this process, its commands and the servers, less their idle share."""
        self.prepare()
        store.wait_idle(after_writes=self.writes)
        served_s, started, own_s = store.servers.cpu_s(), time.monotonic(), time.process_time() + commands_cpu_s()
        self.run()
        own_s = time.process_time() + commands_cpu_s() - own_s
        store.wait_idle(after_writes=self.writes)
        return own_s + max(0.0, store.servers.cpu_s() - served_s - idle_share * (time.monotonic() - started))


@dataclass(frozen=True)
class StartTurn:
    """A turn that starts new servers."""

    start: Callable[[], AbstractContextManager[BenchStore]]

    def cpu_s(self, *_: object) -> float:
        before_s = commands_cpu_s()
        with self.start() as servers:
            return commands_cpu_s() - before_s + servers.cpu_s()


@dataclass(frozen=True)
class Row:
    title: str
    ours: Callable[[Any], Turn | StartTurn]
    peer: type
    """The class of the store that `theirs` takes."""
    theirs: Callable[[Any], Turn | StartTurn]


def row(title: str, ours: Callable, peer: type, theirs: Callable, **options: object) -> Row:
    """Return a row whose two functions get the same options."""
    return Row(title, partial(ours, **options), peer, partial(theirs, **options))


def repeated(times: int, function: Callable, *arguments: object, **options: object) -> Turn:
    return Turn(lambda: drain(function(*arguments, **options) for _ in range(times)))


def commands_cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return children.ru_utime + children.ru_stime

"""An engine whose sync waits for the test, so that writes queue behind it."""

import threading

from shardkv_node.engine import Engine
from tests.node.engine.crash_vfs import CrashVfs


class GatedVfs(CrashVfs):
    """The first sync of the log after the gate was shut waits for it."""

    def __init__(self) -> None:
        super().__init__()
        self.open = threading.Event()
        self.open.set()
        self.waiting = threading.Event()

    def operate(self, what: str, path: str) -> None:
        if what == "sync" and ".wal" in path and not self.open.is_set() and not self.waiting.is_set():
            self.waiting.set()
            self.open.wait(20)
        super().operate(what, path)


def gated_engine() -> tuple[GatedVfs, Engine]:
    vfs = GatedVfs()
    engine = Engine.open("/data/store", vfs=vfs, workers=0, disk_reserve_bytes=0)
    vfs.open.clear()
    return vfs, engine


def queued(engine: Engine, count: int) -> None:
    """Wait until so many writes are queued behind the one that syncs."""
    while len(engine._commits._queue) < count:
        pass


class Interrupted(Exception):
    """What the test throws into a waiting thread, as Ctrl-C would."""

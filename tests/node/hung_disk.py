"""A disk that hangs, and the options of a store on it."""

import threading

from shardkv_node.engine.options import Options
from tests.node.engine.crash_vfs import CrashVfs

OPTIONS = Options(durability="always", workers=0, disk_reserve_bytes=0, memtable_bytes_max=20_000)
HANG_S = 10.0
"""For how long the disk hangs if the node cannot end it, because its event loop waits."""


class HungDisk(CrashVfs):
    """Hangs in one operation."""

    def __init__(self) -> None:
        super().__init__()
        self._first = "never"
        self._steps_left = 0
        self.hangs = self.hung = False
        """Whether it hangs now, and whether it did before."""
        self.continues = threading.Event()

    def hang(self, first: str, *, step: int = 0) -> None:
        """Hang `step` operations after the next one that starts with `first`."""
        self._first, self._steps_left = first, step

    def operate(self, what: str, path: str) -> None:
        if f"{what} {path}".startswith(self._first):
            self._first = ""  # each of the next ones counts
            self._steps_left -= 1
            if self._steps_left == -1:
                assert path.startswith(("/store/wal", "/store/MANIFEST"))
                self.hangs = True
                self.continues.wait(HANG_S)
                self.hangs, self.hung = False, True
        super().operate(what, path)

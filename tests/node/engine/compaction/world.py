"""A store whose clock the test sets, for tests of what compaction does over time."""

from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import STORE

OPTIONS = Options(workers=0, memtable_bytes_max=1 << 20, disk_reserve_bytes=0, scrub_bytes_per_s=0)
NOW_MS = 1_700_000_000_000


class World:
    """A store and its clock."""

    def __init__(self, options: Options = OPTIONS) -> None:
        self.passed_s = 0.0
        self.vfs = CrashVfs()
        self.store = Store.open(
            STORE,
            options,
            vfs=self.vfs,
            post=lambda call: call(),
            syncer=InlineSyncer(),
            now_ms=lambda: NOW_MS + int(self.passed_s * 1000),
            monotonic=lambda: self.passed_s,
        )
        self.tablet = self.store.tablets.create(b"t")

    def rest(self, seconds: int) -> None:
        """Nobody writes; the store is told of each second."""
        for _ in range(seconds):
            self.passed_s += 1
            self.store.tick()

    def disk_bytes(self) -> int:
        return sum(len(file.data) for file in self.vfs.files.values())

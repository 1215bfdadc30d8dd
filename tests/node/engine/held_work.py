"""Stand-ins for a store's background work, which happens only when the test says so."""

from collections.abc import Callable

from shardkv_node.engine.compaction.runner import JobRunner
from shardkv_node.engine.log.syncer import Done
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, open_store


class HeldSyncer:
    """Syncs when it is told to."""

    def __init__(self) -> None:
        self.waiting: list[tuple[Callable[[], None], Done]] = []

    def submit(self, sync: Callable[[], None], done: Done, *, delay_s: float = 0.0, may_block: bool = False) -> None:
        self.waiting.append((sync, done))

    def run(self) -> None:
        sync, done = self.waiting.pop()
        sync()
        done(None)

    def close(self) -> None:
        pass


class PausedRunner(JobRunner):
    """Keeps jobs until `run_next` or `run_all`."""

    def __init__(self, vfs: CrashVfs) -> None:
        super().__init__(lambda call: call(), inline=True, vfs=vfs)
        self.waiting: list[tuple[object, object]] = []

    def submit(self, job, done) -> None:  # type: ignore[no-untyped-def]
        self.waiting.append((job, done))

    def run_next(self) -> None:
        super().submit(*self.waiting.pop(0))  # type: ignore[arg-type]

    def run_all(self) -> None:
        while self.waiting:
            self.run_next()


def paused_store(vfs: CrashVfs, options: Options = TINY) -> tuple[Store, PausedRunner]:
    store = open_store(vfs, options)
    runner = PausedRunner(vfs)
    store.jobs.runner = runner
    return store, runner

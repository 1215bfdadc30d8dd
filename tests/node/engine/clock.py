"""A store whose time the test sets."""

from dataclasses import replace

from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.store import Store
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import STORE, TINY

START_MS = 1_700_000_000_000


class Clock:
    def __init__(self) -> None:
        self.now_ms = START_MS

    def __call__(self) -> int:
        return self.now_ms


def open_at(vfs: CrashVfs, clock: Clock) -> Store:
    options = replace(TINY, l0_compaction_trigger=10)
    return Store.open(STORE, options, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), now_ms=clock)

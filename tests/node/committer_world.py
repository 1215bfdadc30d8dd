"""A committer on a store whose syncs the test releases."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from shardkv.errors import StorageError
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.wire.frames import Write, route_of
from shardkv_node.engine.log.syncer import Done, attempt
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteRequest
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.queued_write import QueuedWrite
from tests.node.engine.crash_vfs import CrashVfs

ONE, OTHER = route_of(1, 1), route_of(2, 1)


class HeldSyncer:
    """Syncs when the test says so."""

    def __init__(self) -> None:
        self.waiting: list[tuple[Callable[[], None], Done]] = []

    def submit(self, sync: Callable[[], None], done: Done, *, delay_s: float = 0.0, may_block: bool = False) -> None:
        self.waiting.append((sync, done))

    def hurry(self) -> None: ...

    def close(self) -> None: ...

    def finish(self) -> None:
        sync, done = self.waiting.pop(0)
        done(attempt(sync))

    def fail(self) -> None:
        _, done = self.waiting.pop(0)
        done(StorageError("The disk is gone."))


@dataclass
class World:
    store: Store
    syncer: HeldSyncer
    committer: Committer
    tablet: int
    fatal: list[StorageError]
    ended: list[WriteRequest] = field(default_factory=list)

    def put(self, key: bytes, value: bytes = b"v", *, deadline: float | None = None) -> WriteRequest:
        write = WriteRequest(self.tablet, [key], 1, [value], done=self.ended.append)
        self.committer.submit(QueuedWrite(write, deadline))
        return write

    def put_together(self, *keys: bytes, deadlines: Sequence[float | None] | None = None) -> None:
        """Puts of these keys in one go; in `ended` each is a write of its own, however it ended."""

        def done(writes: PlainWrites) -> None:
            self.ended += [replace(write, applied=True) for write in writes.apart()]

        writes = PlainWrites(
            [self.tablet] * len(keys), [*keys], [b"v"] * len(keys), done, lambda _, one: self.ended.append(one)
        )
        earliest = min(filter(None, deadlines or ()), default=None)
        of_rows = [(deadline, False) for deadline in deadlines or ()]
        self.committer.submit_at_once(QueuedWrite(writes, earliest, patience_of_rows=of_rows))

    def fates(self) -> list[tuple[bytes, bool | type[Exception]]]:
        """Each write that ended: its key, and whether it was applied or what it failed with."""
        return [(write.keys[0], type(write.error) if write.error else write.applied) for write in self.ended]


def new_world(durability: Any = "always", limits: Limits = DEFAULT_LIMITS) -> World:
    syncer, fatal = HeldSyncer(), list[StorageError]()
    options = Options(durability=durability, workers=0, disk_reserve_bytes=0)
    store = Store.open("/store", options, post=lambda work: work(), vfs=CrashVfs(), syncer=syncer)
    committer = Committer(store, on_fatal=fatal.append, limits=limits)
    return World(store, syncer, committer, store.tablets.create(b"1"), fatal)


async def turn() -> None:
    for _ in range(3):
        await asyncio.sleep(0)


def write(request_id: int, kinds: int | bytes, rows: dict[bytes, bytes], routes: list[int], **more: object) -> Write:
    return Write(request_id, 0, 0, None, None, 0, kinds, [*rows], [*rows.values()], routes, **more)  # type: ignore[arg-type]

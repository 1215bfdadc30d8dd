"""A step of a range delete does not look up the keys that it has just scanned, and still counts exactly."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.messages import DeleteRange, DeleteRangeReply, Op, raw
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.writes.write_reads import WriteReads
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import Ownership
from shardkv_node.reads import long_calls
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.node.committer_world import ONE
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import commit, commit_write, open_store
from tests.worlds.echo_server import Raw

KEYS = [b"a", b"b", b"c"]
TTL_MS = 3_600_000


class HeldDelete:
    """A step that has scanned KEYS in a table, and whose write is not sequenced yet. The last key has a TTL."""

    def __init__(self):
        self.store = store = open_store(CrashVfs())
        self.tablet = store.tablets.create(b"1")
        commit_write(store, WriteRequest(self.tablet, KEYS[:2], PUT, [b"v", b"v"]))
        commit_write(store, WriteRequest(self.tablet, KEYS[2:], PUT_EXPIRING, [b"v"], store.time_ms() + TTL_MS))
        store.freezer.flush_soon()
        self.committer = Committer(store, on_fatal=pytest.fail)
        self.submitted = asyncio.Queue()
        self.committer.submit = self.submitted.put_nowait
        self.earlier_in_group = []

    async def finish(self):
        """Commit the write, and return the number of keys in the reply."""
        group = self.store.writer.log_group([*self.earlier_in_group, self.write])
        self.store.writer.apply_group(group)
        assert self.store.get_many(self.tablet, KEYS) == [None] * len(KEYS)
        return DeleteRangeReply.decode((await self.client.reply()).payload).deleted


@asynccontextmanager
async def held_delete(step=None):
    step = step or HeldDelete()
    ownership = Ownership("node-1")
    ownership.serve(1, 1, step.tablet)
    service = NodeService(step.store, ownership, step.committer, DEFAULT_LIMITS)
    server = Server(service, me=lambda: Identity("node", "n"))
    step.client = Raw(await server.listen("127.0.0.1", 0))
    await step.client.connect()
    step.client.send(Call(2, 0, 0, None, Op.DELETE_RANGE, raw(DeleteRange(b"", None, None)), ONE))
    step.write = (await step.submitted.get()).write
    yield step
    await server.drain(grace_s=0)
    step.store.close()


async def test_keys_that_cannot_have_vanished_are_not_looked_up(monkeypatch):
    async with held_delete() as step:
        commit(step.store, step.tablet, [(b"other", b"v"), (b"a", b"in the memtable")])
        monkeypatch.delattr(WriteReads, "exists")
        assert await step.finish() == 3


def delete_one(step):
    commit(step.store, step.tablet, [(b"a", None), (b"b", b"new")])


def delete_one_and_flush(step):
    delete_one(step)
    step.store.freezer.flush_soon()


def delete_one_in_the_same_group(step):
    step.earlier_in_group.append(WriteRequest(step.tablet, [b"a"], DELETE, [b""]))


def let_one_expire(step):
    step.store.committed.advance_clock(step.store.time_ms() + TTL_MS)


@pytest.mark.parametrize("change", [delete_one, delete_one_and_flush, delete_one_in_the_same_group, let_one_expire])
async def test_a_key_that_vanishes_after_the_scan_is_not_counted(change):
    async with held_delete() as step:
        change(step)
        assert await step.finish() == 2


@pytest.mark.parametrize("flushes", [False, True])
async def test_one_commit_has_the_keys_of_several_short_steps(monkeypatch, flushes):
    monkeypatch.setattr(long_calls, "DELETE_GATHER_S", 3600)
    step = HeldDelete()
    scan_page = step.store.scan_page

    def scan_one_key(tablets, start, stop, **options):  # as among very large values
        if flushes and start:
            delete_one_and_flush(step)
        return scan_page(tablets, start, stop, **options | {"limit": 1})

    step.store.scan_page = scan_one_key
    async with held_delete(step):
        assert step.write.keys == ([b"b"] if flushes else KEYS)
        assert bool(step.write.found.first_expiry) != flushes

"""A node process inside the test's loop, against a real metadata service: when it serves, and when it must end."""

import asyncio
import os
from pathlib import Path

import msgspec
import pytest

from shardkv.errors import (
    DiskFull,
    OutcomeUnknown,
    ShardKVError,
    StaleEpoch,
    StorageError,
    StoreMismatch,
    StorePoisoned,
    UnavailableError,
    WrongShard,
)
from shardkv.servers.metadata.registration import register_node
from shardkv.topology.documents import NodeDocument, ShardDocument, decode_document
from shardkv.wire.frames import (
    WANT_EXISTED,
    WANT_VERSIONS,
    Written,
    encode,
)
from shardkv.wire.messages import Kind, Op, Page, ReportRequest, ScanRequest
from shardkv_node.process import NodeProcess
from tests.node.world import Answered, call, error_of, node_world, put, read, sent
from tests.shardkv.servers.metadata.world import meta_client


async def test_only_what_is_owned_at_exactly_its_epoch_is_served(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        assert error_of(await world.ask(put(b"k"))) is None
        for shard, epoch, error in ((1, 2, StaleEpoch), (1, 0, StaleEpoch), (9, 1, WrongShard)):
            for rows in (put(b"k", shard=shard, epoch=epoch), read(b"k", shard=shard, epoch=epoch)):
                assert isinstance(error_of(await world.ask(rows)), error)


async def test_a_node_reports_the_shards_asked_for_once_it_has_carried_out_a_revision(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        revision = world.node._ownership.revision
        soon = call(Op.STATUS, ReportRequest(revision, 5_000, [1, 99]))
        report = msgspec.msgpack.decode((await world.ask(soon)).payload)["report"]
        assert (report["revision"], [each[0] for each in report["shards"]], report["only"]) == (revision, [1], [1, 99])
        async with world.peer() as peer:
            waiting = sent(peer, call(Op.STATUS, ReportRequest(revision + 1, 5_000, [1])))
            await asyncio.sleep(0.05)
            assert not waiting.done()
            await world.put_document(msgspec.structs.replace(world.node._views.newest.shards[1], epoch=2, dropped=True))
            report = msgspec.msgpack.decode((await waiting).payload)["report"]
            assert (report["revision"] > revision, report["shards"], report["only"]) == (True, [], [1])
        late = call(Op.STATUS, ReportRequest(revision + 1_000, 20, []))
        assert msgspec.msgpack.decode((await world.ask(late)).payload)["report"]["revision"] < revision + 1_000


async def test_an_empty_directory_is_not_reported_as_the_first_start_before_it_has_joined(tmp_path, monkeypatch):
    listening = asyncio.Event()

    async def no_answer(_):
        listening.set()
        await asyncio.Future()

    monkeypatch.setattr(NodeProcess, "_cluster_id", no_answer)
    async with node_world(tmp_path) as world:
        await listening.wait()
        reply = await world.ask(call(Op.STATUS, ReportRequest(0, 0, [])))
        assert msgspec.msgpack.decode(reply.payload)["report"]["incarnation"] == 0


def told(reply: Answered) -> object:
    """All but id, clock and the versions of writes, which rise."""
    if isinstance(reply, Written):
        return reply.existed, reply.sums, reply.places, encode(reply.problems), reply.versions is None
    return [*msgspec.msgpack.decode(encode(reply))][3:]


async def test_reads_that_arrive_together_are_answered_as_each_alone(tmp_path: Path) -> None:
    async with node_world(tmp_path, durability="os") as world:
        await world.serving()
        keys = [b"k%d" % number for number in range(40)]
        await world.ask_all([put(key, value=key * 3) for key in keys[:30]])
        unrouted = read(b"k1")
        unrouted.routes = None
        odd = [
            read(*keys), read(b"k1", versions=True), read(), read(b""), read(b"k" * 100_000),
            read(b"k1", shard=9), read(b"k1", epoch=2), unrouted,
        ]  # fmt: skip
        asked = [request for place, one in enumerate(odd) for request in (one, *map(read, keys[4 * place :][:4]))]
        alone = [await world.ask(one) for one in asked]
        assert [*map(told, await world.ask_all(asked))] == [*map(told, alone)]
        assert [error_of(reply) is None for reply in alone[::5]] == [True, True] + [False] * 6


async def test_writes_that_arrive_together_are_answered_as_each_alone(tmp_path: Path) -> None:
    async with node_world(tmp_path, durability="os") as world:
        await world.serving()
        plain = [put(b"k%d" % number, want=WANT_VERSIONS) for number in range(40)]
        values_missing, deleted = put(b"k1", b"k2"), put(b"k1", value=b"", want=WANT_EXISTED)
        values_missing.values.pop()
        deleted.kinds = int(Kind.DELETE)
        no_kind = put(b"k1")
        no_kind.kinds = 7
        odd = [
            put(b""), put(b"k" * 100_000), put(b"k1", ttl_ms=10**9), put(b"k1", shard=9), put(b"k1", epoch=2),
            put(b"k1", value=b"v" * (17 << 20)), no_kind, values_missing, put(b"k1", b"k2"), put(b"k1", b""),
            put(*[b"k1", b"k2"] * 5001), deleted, put(), put(b"k1", expected=[77]),
        ]  # fmt: skip
        asked = [request for place, one in enumerate(odd) for request in (one, *plain[2 * place :][:2])]
        alone = [await world.ask(one) for one in asked]
        together = await world.ask_all(asked)
        assert [*map(told, together)] == [*map(told, alone)]
        assert [place for place, reply in enumerate(alone[::3]) if error_of(reply) is None] == [2, 8, 11]
        versions = [reply.versions for reply in await world.ask_all(plain)]
        assert versions == sorted(set(versions))
        keys = [write.keys[0] for write in plain]
        assert (await world.ask(read(*keys, versions=True))).versions == versions


async def test_a_shard_that_moved_away_is_refused_and_a_raised_epoch_holds(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        await world.ask(put(b"k"))
        entry = await world.meta.store.get("shards/1")
        assert entry is not None
        assert entry.value is not None
        shard = decode_document("shards/1", entry.value)
        assert isinstance(shard, ShardDocument)
        raised = ShardDocument(1, shard.keyspace, shard.start, shard.stop, 2, "node-1")
        await world.put_document(raised)
        while world.node._ownership.shards[1] != 2:
            await asyncio.sleep(0.005)
        assert isinstance(error_of(await world.ask(read(b"k"))), StaleEpoch)
        assert (await world.ask(read(b"k", epoch=2))).values == [b"v"]
        await world.put_document(ShardDocument(1, shard.keyspace, shard.start, shard.stop, 3, "node-2"))
        while 1 in world.node._ownership.shards:
            await asyncio.sleep(0.005)
        assert isinstance(error_of(await world.ask(read(b"k", epoch=3))), WrongShard)


async def test_a_node_ends_when_a_later_start_of_it_is_registered(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        async with meta_client(world.meta.address) as client:
            store_id = world.node._store.store_id.hex()
            later = NodeDocument("node-1", store_id, 99, "127.0.0.1:1", 1, start_id="later")
            await register_node(client, later, world.node._identity.file.start_ids)
        with pytest.raises(StoreMismatch, match="A later start"):
            await world.running


async def test_a_node_whose_store_was_poisoned_in_the_background_ends(tmp_path: Path) -> None:
    async with node_world(tmp_path, "interval") as world:
        await world.serving()
        world.node._store.health.poison(StorageError("A sync failed."))
        with pytest.raises(StorePoisoned):
            await world.running


async def test_a_node_that_ends_with_an_error_answers_nothing_from_its_closed_store(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        async with world.peer() as peer:
            world.node._end(StorageError("A sync failed."))
            with pytest.raises(StorageError):
                await world.running
            with pytest.raises((OutcomeUnknown, UnavailableError)):
                reply = await sent(peer, call(Op.SCAN, ScanRequest(b"", None, False, False, 10, 1000, [(1, 1)])))
                raise reply if isinstance(reply, ShardKVError) else error_of(reply)


async def test_a_put_that_finds_the_store_poisoned_gets_an_error_that_is_retried(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        submit = world.node._service._submitter.submit

        def poison_and_submit(writes):
            world.node._store.health.poison(StorageError("A sync failed."))
            submit(writes)

        world.node._service._submitter.submit = poison_and_submit
        assert isinstance(error_of(await world.ask(put(b"k"))), OutcomeUnknown)
        with pytest.raises(StorePoisoned):
            await world.running


async def test_a_node_whose_disk_takes_no_writes_stays_for_reads_until_it_does(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        assert error_of(await world.ask(put(b"k"))) is None
        probe = tmp_path / "node" / "probe.tmp"
        probe.mkdir()  # no file of this name can be written now
        while world.node._store.log._mark_pending:  # or the sync mark may fail before the write does
            await asyncio.sleep(0.005)
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, world.node._store.log.segment._file._descriptor)  # type: ignore[attr-defined]
        os.close(full)
        assert isinstance(error_of(await world.ask(put(b"l"))), OutcomeUnknown)
        while not isinstance(error := error_of(await world.ask(put(b"m"))), DiskFull):
            await asyncio.sleep(0.005)
        assert "takes no writes; reads go on" in error.message
        assert (await world.ask(read(b"k", b"l", b"m"))).values == [b"v", None, None]
        assert not world.running.done()
        probe.rmdir()
        with pytest.raises(StorePoisoned):
            await world.running


async def test_a_scan_is_refused_when_one_of_its_shards_is_not_owned_at_its_epoch(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        for pairs, error in (([(1, 1), (2, 9)], StaleEpoch), ([(1, 1), (77, 1)], WrongShard)):
            asked = ScanRequest(b"", None, False, False, 10, 1000, pairs)
            assert isinstance(error_of(await world.ask(call(Op.SCAN, asked))), error)
        reply = await world.ask(call(Op.SCAN, ScanRequest(b"", None, False, False, 10, 1000, [(1, 1)])))
        assert Page.decode(reply.payload).shards == [1]


async def test_a_write_whose_sync_failed_is_unknown_and_the_node_ends(tmp_path: Path) -> None:
    async with node_world(tmp_path) as world:
        await world.serving()
        answered = world.node._store.log._syncer
        answered.submit = lambda sync, done, **_: done(StorageError("Broken."))  # type: ignore[method-assign]
        assert isinstance(error_of(await world.ask(put(b"k"))), OutcomeUnknown)
        with pytest.raises(StorePoisoned):
            await world.running

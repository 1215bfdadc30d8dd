"""The asyncio client: sharing the connection, cancelling, reading ahead, event loops."""

import asyncio
import gc
import warnings
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

import pytest

from shardkv import (
    AsyncClient,
    BatchTooLarge,
    ClientClosed,
    ConditionFailed,
    InvalidArgument,
    KeyTooLarge,
    OutcomeUnknown,
    ValueTooLarge,
)
from shardkv.errors import StorePoisoned
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Read, Write
from shardkv.wire.messages import Op, ShardProblem
from tests.shardkv.client.dict_router import DictRouter
from tests.worlds.waiting import async_until


async def test_concurrent_calls_share_one_connection(router):
    async with AsyncClient(router.address) as db:
        await asyncio.gather(*(db.put(f"k{number}", str(number)) for number in range(500)))
        values = await asyncio.gather(*(db.get(f"k{number}") for number in range(500)))
        assert values == [str(number).encode() for number in range(500)]
        assert router.connections == 1


async def test_a_slow_call_holds_up_no_other(router):
    router.delay_s = lambda op: 60.0 if op is Op.SCAN else 0.0

    async with AsyncClient(router.address) as db:
        slow = asyncio.create_task(_listed(db.scan()))
        await asyncio.sleep(0)
        for number in range(20):
            await db.put(str(number), "v")
        assert Op.SCAN in router.requests and not slow.done()
        slow.cancel()


async def test_cancelling_a_call_disturbs_no_other(router):
    router.store = {b"a": b"1", b"b": b"2"}

    async with AsyncClient(router.address) as db:
        await db.ping()
        router.delay_s = lambda op: 0.1
        doomed = [asyncio.create_task(db.get("a")) for _ in range(20)]
        kept = [asyncio.create_task(db.get("b")) for _ in range(20)]
        await asyncio.sleep(0.02)
        for task in doomed:
            task.cancel()
        assert await asyncio.gather(*kept) == [b"2"] * 20
        assert all(task.cancelled() for task in doomed)
        router.delay_s = lambda op: 0.0
        assert await asyncio.gather(*(db.get("b") for _ in range(40))) == [b"2"] * 40
        assert router.connections == 1


def test_from_the_second_page_on_the_next_is_fetched_while_one_is_used(router):
    router.store = {b"%03d" % number: b"v" for number in range(100)}
    router.page_rows = 10

    async def run() -> None:
        async with AsyncClient(router.address) as db:
            rows = db.scan(keys_only=True)
            for _ in range(11):
                key = await anext(rows)
            assert key == b"010"
            while len(router.requests) < 3:
                await asyncio.sleep(0.001)
            await rows.aclose()
            await db.ping()
            assert len(router.requests) == 3

    asyncio.run(asyncio.wait_for(run(), 5))


def test_leaving_a_scan_early_leaves_nothing_behind(router, caplog):
    router.store = {b"%03d" % number: b"v" for number in range(100)}
    router.page_rows = 10

    async def run() -> None:
        async with AsyncClient(router.address) as db:
            await db.ping()
            before = asyncio.all_tasks()
            rows = db.scan()
            await anext(rows)
            router.delay_s = lambda op: 0.5
            await asyncio.sleep(0)
            for _ in range(10):
                await anext(rows)
            assert asyncio.all_tasks() > before
            await rows.aclose()
            assert asyncio.all_tasks() == before
            router.delay_s = lambda op: 0.0
            assert await db.get("001") == b"v"

    asyncio.run(run())
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_closing_ends_calls_in_flight(router):
    router.delay_s = lambda op: 1.0

    db = AsyncClient(router.address)
    write = asyncio.create_task(db.put("k", "v"))
    while not router.requests:
        await asyncio.sleep(0.001)
    await db.close()
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(write, 0.5)


@pytest.mark.parametrize("method", ["get", "delete", "watch"])
async def test_closing_ends_calls_that_wait_for_a_connection(method):
    accepted = []
    async with await asyncio.start_server(lambda _, writer: accepted.append(writer), "127.0.0.1") as silent:
        db = AsyncClient(f"127.0.0.1:{silent.sockets[0].getsockname()[1]}", timeout=600)
        calls = asyncio.gather(*(getattr(db, method)(key) for key in "ab"), return_exceptions=True)
        try:
            await async_until(lambda: accepted)
            await db.close()
            first, second = await asyncio.wait_for(calls, 10)
            assert type(first) is type(second) is ClientClosed
            assert first is not second  # or it would collect the tracebacks of all calls
        finally:
            for writer in accepted:
                writer.close()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("direct", [False, True])
def test_a_client_serves_one_event_loop_after_the_other(router, direct):
    with warnings.catch_warnings(action="ignore"):
        gc.collect()  # what tests before this one left open
    db = AsyncClient(router.address, direct=direct)

    async def use(value: str) -> bytes | None:
        await db.put("k", value)
        return await db.get("k")

    assert [asyncio.run(use(value)) for value in "abc"] == [b"a", b"b", b"c"]
    gc.collect()  # where a connection that was left open would be warned of
    asyncio.run(db.close())


async def test_a_second_event_loop_beside_the_first_is_refused_with_a_reason(router):
    db = AsyncClient(router.address)

    await db.get("k")
    with pytest.raises(InvalidArgument, match="another event loop"):
        await asyncio.to_thread(asyncio.run, db.get("k"))


async def in_one_tick(*calls: Coroutine[Any, Any, Any]) -> list[Any]:
    """What these calls, begun in one tick of the loop, return or raise."""
    loop = asyncio.get_running_loop()
    now = loop.time()
    loop.time = lambda: now  # type: ignore[method-assign]  # on a busy machine their deadlines would differ
    tasks = [loop.create_task(call) for call in calls]
    await asyncio.sleep(0)
    del loop.time
    return await asyncio.gather(*tasks, return_exceptions=True)


async def test_what_tasks_ask_for_in_one_tick_leaves_as_one_frame_and_each_gets_its_own_answer(router):
    keys = [f"k{number}" for number in range(50)]

    async with AsyncClient(router.address, direct=False) as db:
        await db.ping()
        versions = await in_one_tick(*(db.put(key, key) for key in keys))
        assert versions == [router.versions[key.encode()] for key in keys]
        assert await in_one_tick(*(db.get(key) for key in [*keys, "none"])) == [*map(str.encode, keys), None]
        assert await in_one_tick(*(db.delete(key) for key in ["k1", "none", "k2"])) == [True, False, True]
        assert sorted(await in_one_tick(*(db.incr("n") for _ in range(9)))) == list(range(1, 10))
        assert router.requests == [Write, Read, Write, Write]
        assert await in_one_tick(db.put("a", "1"), db.get("k3"), db.delete("k3"), db.get_many(["k4", "k5"])) == [
            router.versions[b"a"], b"k3", True, {"k4": b"k4", "k5": b"k5"}
        ]  # fmt: skip


async def test_a_row_that_is_refused_fails_its_own_call_alone(router):
    router.lost_keys = {b"lost": ShardProblem(7, "store_poisoned", "The disk failed.", {}, "")}
    router.store, router.versions = {b"old": b"v"}, {b"old": 1}

    async with AsyncClient(router.address) as db:
        await db.ping()
        first, lost, taken, last = await in_one_tick(
            db.put("a", "1"), db.put("lost", "2"), db.put("old", "3", if_absent=True), db.put("b", "4")
        )
        assert router.requests == [Write]
        assert (first, last) == (router.versions[b"a"], router.versions[b"b"])
        assert isinstance(lost, StorePoisoned) and lost.detail["shards"] == [7]
        assert isinstance(taken, ConditionFailed) and taken.detail["found"] == 1
        assert router.store == {b"old": b"v", b"a": b"1", b"b": b"4"}


async def test_a_row_whose_shard_comes_back_is_sent_again_alone(router):
    router.lost_keys = {b"lost": ShardProblem(7, "shard_unavailable", "Away.", {}, "")}

    async with AsyncClient(router.address) as db:
        await db.ping()
        router.delay_s = lambda asked: router.lost_keys.clear() or 0.0
        await in_one_tick(*(db.put(key, "v") for key in ("a", "lost", "b")))
        assert [write.keys for write in router.writes] == [[b"a", b"lost", b"b"], [b"lost"]]
        assert router.writes[0].numbers[1] == router.writes[1].numbers
        assert set(router.store) == {b"a", b"lost", b"b"}


async def test_a_row_that_is_answered_later_holds_up_no_other(router):
    router.store = {b"a": b"1", b"slow": b"2", b"b": b"3"}
    router.held_keys = {b"slow"}

    async with AsyncClient(router.address) as db:
        await db.ping()
        for call, answers in ((db.get, [b"1", b"2", b"3"]), (db.delete, [True, True, True])):
            ended = list[str]()

            async def use(key: str, call=call, ended=ended) -> object:
                answer = await call(key)
                ended.append(key)
                if len(ended) == 2:
                    router.let_go()
                return answer

            assert await in_one_tick(*map(use, ("a", "slow", "b"))) == answers
            assert ended == ["a", "b", "slow"]
        assert router.requests == [Read, Write]


def test_values_that_do_not_fit_in_one_frame_travel_alone():
    limits = replace(DEFAULT_LIMITS, frame_bytes_max=100_000)
    keys = [str(number) for number in range(15)]
    small, large = bytes(10_000), bytes(200_000)

    async def run(router: DictRouter) -> None:
        async with AsyncClient(router.address, limits=limits) as db:
            await db.ping()
            *_, refused = await in_one_tick(*(db.put(key, small) for key in keys), db.put("large", large))
            assert isinstance(refused, BatchTooLarge)
            assert router.store == {key.encode(): small for key in keys}
            router.store[b"large"] = large
            *values, refused = await in_one_tick(*(db.get(key) for key in [*keys, "large"]))
            assert values == [small] * len(keys)
            assert isinstance(refused, BatchTooLarge)

    with DictRouter(limits=limits) as router:
        asyncio.run(run(router))


async def test_a_key_that_only_the_cluster_finds_too_large_fails_its_own_call_alone():
    with DictRouter(limits=replace(DEFAULT_LIMITS, key_bytes_max=10, value_bytes_max=10)) as router:
        async with AsyncClient(router.address) as db:
            await db.ping()
            written, large_key, large_value = await in_one_tick(
                db.put("a", "1"), db.put("a" * 11, "2"), db.put("b", "3" * 11)
            )
            assert written == router.versions[b"a"]
            assert isinstance(large_key, KeyTooLarge) and isinstance(large_value, ValueTooLarge)
            found, large_key = await in_one_tick(db.get("a"), db.get("a" * 11))
            assert found == b"1" and isinstance(large_key, KeyTooLarge)


async def test_a_cluster_with_shorter_frames_gets_more_of_them():
    rows = {str(number): bytes(1000) for number in range(300)}
    with DictRouter(limits=replace(DEFAULT_LIMITS, frame_bytes_max=100_000)) as router:
        async with AsyncClient(router.address, timeout=10) as db:
            await db.put_many(rows)
            assert await db.get_many(list(rows)) == rows
            written = await in_one_tick(*(db.put(key, value) for key, value in rows.items()))
            assert written == [router.versions[key.encode()] for key in rows]
            with pytest.raises(BatchTooLarge):
                await db.put("large", bytes(200_000))


async def test_writes_of_one_frame_that_is_lost_are_each_applied_once(router):
    router.cut_after = Write

    async with AsyncClient(router.address) as db:
        await db.ping()
        assert await in_one_tick(*(db.incr(str(number), number) for number in range(20))) == list(range(20))
        assert len({*router.writes[0].sessions}) == 20


async def test_a_partial_read_beside_others_still_does_without_its_shard(router):
    router.store = {b"a": b"1", b"lost": b"2"}
    router.lost_keys = {b"lost": ShardProblem(7, "shard_unavailable", "Away.", {"start": b"l", "stop": None}, "")}

    async with AsyncClient(router.address) as db:
        await db.ping()
        whole, partial = await in_one_tick(db.get("a"), db.get_many(["lost"], on_shard_error="partial"))
        assert (whole, partial) == (b"1", {})
        assert [missing.shard for missing in partial.missing] == [7]


async def _listed(rows):
    return [row async for row in rows]

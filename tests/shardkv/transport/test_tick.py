"""What is put off to the end of a loop's turn runs once, in order, whatever else fails, and leaves room for others."""

import asyncio

from shardkv.transport.loop import ROUNDS_PER_TICK, tick_of
from tests.worlds.waiting import async_until


async def test_calls_run_once_in_order_and_not_inside_of_defer() -> None:
    turn = tick_of(asyncio.get_running_loop())
    done: list[int] = []
    for number in range(5):
        turn.defer(lambda number=number: done.append(number))
    assert done == []
    await asyncio.sleep(0.01)
    assert done == [0, 1, 2, 3, 4]
    assert tick_of(asyncio.get_running_loop()) is turn


async def test_one_that_fails_keeps_none_of_the_others_from_running() -> None:
    turn = tick_of(asyncio.get_running_loop())
    done: list[str] = []
    turn.defer(lambda: 1 // 0)
    turn.defer(lambda: turn.defer(lambda: done.append("later")))
    turn.defer(lambda: done.append("now"))
    await async_until(lambda: len(done) == 2)
    assert done == ["now", "later"]


async def test_calls_that_put_off_calls_for_ever_leave_the_loop_to_others() -> None:
    turn = tick_of(asyncio.get_running_loop())
    count = 0

    def again() -> None:
        nonlocal count
        count += 1
        if count < 1000 * ROUNDS_PER_TICK:
            turn.defer(again)

    turn.defer(again)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert 0 < count <= 4 * ROUNDS_PER_TICK
    while count < 1000 * ROUNDS_PER_TICK:
        await asyncio.sleep(0.01)


async def test_an_event_that_comes_alone_has_its_calls_run_at_once() -> None:
    turn = tick_of(asyncio.get_running_loop())
    done: list[str] = []
    await asyncio.sleep(0.01)

    def event() -> None:
        turn.defer(lambda: done.append("put off"))
        done.append("event")

    turn.run(event)
    assert done == ["event", "put off"]


async def test_events_that_come_together_share_the_end_of_the_turn() -> None:
    turn = tick_of(asyncio.get_running_loop())
    done: list[str] = []
    turn.defer(lambda: done.append("first"))
    turn.run(lambda: done.append("second"))
    turn.run(lambda: done.append("third"))
    assert done == []
    await asyncio.sleep(0.01)
    assert done == ["first", "second", "third"]
    turn.run(lambda: done.append("fourth"))
    assert "fourth" not in done, "they came together just now"

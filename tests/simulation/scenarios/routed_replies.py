"""Large replies that come through a router (O13, O16), beside a frozen node or over a slow link behind the router."""

import asyncio

from shardkv import DeadlineExceeded
from tests.simulation.scenarios.windows import (
    TIMEOUT_S,
    _batches,
    _crowd,
    _errors,
    _expect_all,
    _expect_prompt,
    _in_client,
)
from tests.simulation.stage import Stage
from tests.simulation.story import expect
from tests.simulation.world import network, scheduler

VALUE = bytes(100_000)


def _large_reads_beside_a_frozen_node(read, count, every_s=0.0):
    s = Stage()

    async def program(db):
        await db.put_many({s.a: VALUE, s.b: VALUE})
        for _ in range(20):
            await read(db, s.a)
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        ended = await _crowd((read(db, key) for _ in range(count) for key in (s.a, s.b)), every_s)
        _expect_all(ended[1::2], "A frozen node ends calls that do not need it")
        _expect_prompt([max(ended[1::2], key=lambda each: each.seconds)], 0.5, "A frozen node delays other calls")
        expect(_errors(ended[::2]).keys() == {DeadlineExceeded}, f"An outage has another error: {_errors(ended)}")

    with network.without_slow_messages():
        _in_client(s, program, direct=False)
    scheduler.run(3)
    return s.end()


def large_gets_pass_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get(key), 490)


def stream_of_large_gets_passes_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get(key), 300, every_s=0.001)


def large_batches_pass_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get_many([key] * 10), 40)

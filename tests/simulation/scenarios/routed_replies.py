"""Large replies that come through a router (O13, O16), beside a frozen node or over a slow link behind the router."""

import asyncio
from dataclasses import replace

from shardkv import DeadlineExceeded
from shardkv.limits import DEFAULT_LIMITS
from tests.simulation.scenarios.windows import (
    TIMEOUT_S,
    _batches,
    _burst,
    _burst_for_an_unavailable_shard,
    _errors,
    _expect_all,
    _expect_prompt,
    _in_client,
)
from tests.simulation.stage import Stage
from tests.simulation.story import expect
from tests.simulation.world import cluster, network, scheduler

VALUE = bytes(100_000)
ROUTER_NAMES = "router-1", "router-2"


def _large_reads_beside_a_frozen_node(read, count, every_s=0.0):
    s = Stage()

    def check_memory():
        for name in ROUTER_NAMES:
            used_bytes = s.cluster.machines[name].router._server.memory.replies.used_bytes
            expect(not used_bytes, f"A router keeps {used_bytes} bytes of values that it has sent.")

    async def program(db):
        await db.put_many({s.a: VALUE, s.b: VALUE})
        for _ in range(20):
            await read(db, s.a)
        s.faults.pause(s.node_of(s.a), TIMEOUT_S + 1)
        scheduler.after(0.75 * TIMEOUT_S, check_memory)
        ended = await _burst((read(db, key) for _ in range(count) for key in (s.a, s.b)), every_s)
        _expect_all(ended[1::2], "A frozen node ends calls that do not need it")
        _expect_prompt([max(ended[1::2], key=lambda each: each.seconds)], 0.5, "A frozen node delays other calls")
        expect(_errors(ended[::2]).keys() == {DeadlineExceeded}, f"An outage has another error: {_errors(ended)}")

    with network.without_slow_messages():
        _in_client(s, program, direct=False)
    scheduler.run(3)
    return s.end()


def large_gets_pass_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get(key), 490)


def gets_of_one_frame_pass_a_frozen_node_through_a_router():
    """Their values fit in one reply, so the client does not send them again one by one."""
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get(key), 100)


def stream_of_large_gets_passes_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get(key), 300, every_s=0.001)


def large_batches_pass_a_frozen_node_through_a_router():
    return _large_reads_beside_a_frozen_node(lambda db, key: db.get_many([key] * 10), 40)


def large_scans_pass_a_frozen_node_through_a_router():
    """With this limit, the first requests of a window expect more than it allows."""

    async def scan(db, key):
        return [row async for row in db.scan(key, key + b"+", limit=1)]

    cluster.DEFAULT_LIMITS = replace(DEFAULT_LIMITS, bytes_in_flight_max=20 * len(VALUE))
    return _large_reads_beside_a_frozen_node(scan, 40)


def _slow_link_behind_a_router(read, count, every_s=0.0, values=1):
    """The replies need five timeouts between their node and the router. Some calls write."""
    s = Stage()
    keys = [s.a + b"large%d" % number for number in range(values)]

    async def program(db):
        await db.put_many(dict.fromkeys(keys, VALUE))
        for router in ROUTER_NAMES:
            network.received_bytes_per_s[router] = count * values * len(VALUE) / (5 * TIMEOUT_S)
        reads = _burst((read(db, keys) for _ in range(count)), every_s)
        ended, written = await asyncio.gather(reads, _burst(_batches(db, s.a + b"small", 40), 0.02))
        _expect_all(ended + written, "A slow link ends calls")
        expect(max(each.seconds for each in ended) > 2 * TIMEOUT_S, "The burst is too small.")

    return _in_client(s, program, direct=False).end()


def gets_cross_a_slow_link_behind_a_router():
    return _slow_link_behind_a_router(lambda db, keys: db.get(*keys), 100)


def stream_of_gets_crosses_a_slow_link_behind_a_router():
    """They are more than the router requests at once, and than the node leaves unread."""
    return _slow_link_behind_a_router(lambda db, keys: db.get(*keys), 600, every_s=0.001)


def batches_cross_a_slow_link_behind_a_router():
    return _slow_link_behind_a_router(lambda db, keys: db.get_many(keys), 4, values=10)


def scans_cross_a_slow_link_behind_a_router():
    async def scan(db, keys):
        expect([key async for key, _ in db.scan(keys[0], keys[-1] + b"+")] == keys, "A scan lacks rows.")

    return _slow_link_behind_a_router(scan, 2, values=2)


def node_freezes_while_its_reply_crosses_a_slow_link():
    s = Stage()

    async def program(db):
        await db.put(s.a, VALUE)
        for router in ROUTER_NAMES:
            network.received_bytes_per_s[router] = len(VALUE) / (1.5 * TIMEOUT_S)
        arriving = asyncio.ensure_future(_burst([db.get(s.a)]))
        await asyncio.sleep(0.1)
        s.faults.pause(s.node_of(s.a), 5 * TIMEOUT_S)
        [stuck] = await _burst([db.get(s.a)])
        _expect_all(await arriving, "A slow link ends calls")
        expect(stuck.error and stuck.seconds < 4 * TIMEOUT_S, f"A call waits for a frozen node without end: {stuck}")

    _in_client(s, program, direct=False)
    scheduler.run(3 * TIMEOUT_S)
    return s.end()


def counts_wait_for_an_unavailable_shard_through_a_router():
    def count(db, prefix, number):
        return db.count(prefix=prefix + b"%d" % number)

    return _burst_for_an_unavailable_shard(count, direct=False)


def scans_wait_for_an_unavailable_shard_through_a_router():
    async def scan(db, prefix, number):
        return [row async for row in db.scan(prefix=prefix + b"%d" % number)]

    return _burst_for_an_unavailable_shard(scan, direct=False)


def scans_of_many_ranges_wait_for_an_unavailable_shard_through_a_router():
    def scan_many(db, prefix, number):
        return db.scan_many([prefix + b"%d/" % number, prefix + b"%d+" % number])

    return _burst_for_an_unavailable_shard(scan_many, direct=False)

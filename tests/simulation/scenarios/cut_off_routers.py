"""A router is cut off, and its clients do not say whether they have another: old ones, Redis, and load balancers."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from shardkv import AsyncClient, Client, errors
from shardkv.client.blocking import dialer
from tests.simulation.stage import Stage
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import peek, rng, run

PAUSE_S_MAX = 8
ONE_ROUTER = "router-1:1"


def _unready(stage, name="router-1"):
    return stage.cluster.machines[name].router._server.unready()


def _old_client(**options):
    """Its hello does not say that it has other routers, like that of a client behind a load balancer."""
    with patch.object(dialer, "replace", lambda me, **_: me):
        return Client(ROUTERS, timeout=20, direct=False, **options)


def _result(stage, coroutine, loop):
    """Return what a coroutine returns or raises."""
    task = loop.create_task(coroutine)
    stage.story.wait(task.done, 40)
    return task.exception() or task.result()


def old_clients_leave_a_router_that_is_cut_off():
    s = Stage(3, etcd=rng.random() < 0.5)
    rows = dict.fromkeys([s.a, s.b, s.c], b"")
    with ExitStack() as stack:
        s.faults.kill("router-2", 3)
        writer, reader, watcher = (stack.enter_context(_old_client()) for _ in range(3))
        for db in writer, reader:
            db.put_many(rows)
        watch = stack.enter_context(watcher.watch(prefix="news"))
        run(6)
        s.faults.cut_off_router(s.node_of(s.a), FOREVER_S)
        for call in lambda: writer.put_many(rows), lambda: reader.count():
            started_at = peek()
            error = attempt(call)
            expect(error is None and peek() - started_at < PAUSE_S_MAX, f"An old client stays: {error!r}")
        writer.put("news", "1")
        expect(watch.poll(PAUSE_S_MAX + 4), "The watch of an old client stays.")
        expect(_unready(s) and not _unready(s, "router-2"), "A router that is cut off stays ready.")
        s.faults.heal()
        expect(run(8, lambda: not _unready(s)), "The router is not ready after the network is back.")
    return s.end()


def clients_with_one_address_are_served_by_a_router_that_is_cut_off():
    """They are disconnected, in case that address leads to other routers too. That must cost them nothing else."""
    s, loop = Stage(), scheduler.Loop("redis")
    served, stuck, subscriber = (RedisConnection(["router-1"]) for _ in range(3))
    _result(s, served.call("SET", s.a, "0"), loop)
    _result(s, subscriber.call("SUBSCRIBE", s.b), loop)
    _result(s, subscriber.call("PSUBSCRIBE", "*"), loop)
    first_connection = served._transport
    s.faults.cut_off_router(s.node_of(s.a), FOREVER_S)
    s.story.wait(lambda: _unready(s))
    with Client(ONE_ROUTER, timeout=7, direct=False) as db:
        # The count outlasts the connection to the silent node. A write on that would have an unknown outcome.
        for call in partial(db.get, s.b), db.count, *[partial(db.put, s.b, "")] * 2:
            error = attempt(call)
            expect("router-1 is probably cut off" in str(error), f"A lone client gets no clear error: {error!r}")
            expect(isinstance(error, errors.TryAgain), f"A refusal has become another error: {error!r}")
            expect(attempt(db.incr, s.a) is None, "A lone client is not served.")
    for words in ("GET", s.b), ("GET", s.b), ("INCR", s.b):
        error = _result(s, stuck.call(*words), loop)
        expect("router-1 is probably cut off" in str(error), f"A Redis client gets no clear error: {error!r}")
        expect(run(1, stuck._transport.is_closing), "A Redis client stays connected after its error.")
    expect(subscriber._transport.is_closing(), "A Redis subscriber stays connected without messages.")
    expect(_result(s, served.call("GET", s.a), loop) == b"4", "A Redis client is not served.")
    expect(served._transport is first_connection, "A Redis client that is served was disconnected.")
    loop.call_soon(served.close)
    s.faults.heal()
    return s.end()


def routers_stay_ready_if_none_is_better_off():
    """The cluster is down. Behind a load balancer, clients still need a router for the shards that are left."""
    s = Stage()
    for name in s.node_of(s.b), s.node_of(s.c), "meta":
        s.faults.kill(name, FOREVER_S)
    s.story.wait(lambda: all(s.cluster.machines[name].router._links.cut_off for name in ("router-1", "router-2")))
    run(3)
    expect(not run(5, lambda: _unready(s) or _unready(s, "router-2")), "No router is ready, although all are alike.")
    s.faults.kill("router-2", FOREVER_S)
    run(3)
    expect(not run(5, lambda: _unready(s)), "The last router is not ready.")
    s.faults.heal()
    s.admin.wait_ready(timeout=30)
    return s.end()


def clients_stay_if_no_router_is_better_off():
    """Also in the seconds in which only one of the routers has noticed the outage."""
    s = Stage()
    servers = [s.cluster.machines[name].router._server for name in ("router-1", "router-2")]
    with Client(ROUTERS, timeout=3, direct=False, retry_writes=False) as db:
        db.put(s.a, "0")
        connections = [each for server in servers for each in server.connections if each.peer.has_other_routers]
        for name in s.node_of(s.b), s.node_of(s.c), "meta":
            s.faults.kill(name, FOREVER_S)
        for _ in range(40):
            error = attempt(db.incr, s.a)
            expect(error is None and not any(each.closed for each in connections), f"A client is sent away: {error}")
            expect(not any(server.hello_delay_s for server in servers), "New clients are sent away.")
            run(0.3)
    s.faults.heal()
    s.admin.wait_ready(timeout=30)
    return s.end()


def hurried_clients_are_served_if_the_other_router_is_silent():
    """That one may be on the other side of a partition, so this one answers hellos late."""
    s, loop = Stage(), scheduler.Loop("hurried")

    async def get():
        async with AsyncClient(ROUTERS, timeout=0.9, direct=False) as db:
            await db.get(s.a)

    for name in s.node_of(s.b), s.node_of(s.c), "meta":
        s.faults.kill(name, FOREVER_S)
    s.faults.pause("router-2", 20)
    s.story.wait(lambda: _unready(s))
    for _ in range(4):
        expect(_result(s, get(), loop) is None, "An asyncio client with a short timeout is locked out.")
        with Client(ROUTERS, timeout=1.3, direct=False) as db:
            expect(not isinstance(attempt(db.get, s.a), Exception), "A client with a short timeout is locked out.")
    s.faults.heal()
    s.admin.wait_ready(timeout=30)
    return s.end()

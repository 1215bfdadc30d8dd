"""A follower lags. Shards that do not need it keep their pace, and a node behind a slow link gives way (S8 to S10)."""

import asyncio
from itertools import count

from shardkv import AsyncClient
from shardkv.errors import ConditionFailed
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Read, Write
from tests.simulation.stage import Sender, put
from tests.simulation.story import Story, expect
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import peek, run

SLOW = "node-3"
ROUND_TRIP_S = 0.3


class _Links:
    """Five nodes. One primary has a shard that SLOW follows, `near`, and one that it does not, `apart`."""

    def __init__(self, *, replicas=2):
        self.story = story = Story(Shape(nodes=5, replicas=replicas, shards=20, latency_s=0.001, sync_s=0.001))
        story.clients.stop()
        view = story.cluster.topology.keyspaces["default"]
        keys = {view.shard_for(key).id: key for key in (b"k%d" % number for number in range(300))}
        near = next(shard for shard in view.shards if shard.node != SLOW and SLOW in shard.isr)
        apart = next(shard for shard in view.shards if SLOW not in shard.isr)
        if apart.node != near.node:  # placement gives all shards of a primary the same followers
            story.admin.wait_job(story.admin.move_shard(apart.id, near.node).id, timeout=20)
            scheduler.run(1)
        self.near, self.apart, self.primary = keys[near.id], keys[apart.id], near.node

    def routes_of(self, key):
        view = self.story.cluster.topology.keyspaces["default"]
        return [view.routes[view.position(key)]]

    def slow_down(self, names, others=None):
        """Delay the messages between these nodes and all other nodes, or `others`."""
        for name in names:
            for other in others or self.story.cluster.nodes:
                network.delays_s[name, other] = network.delays_s[other, name] = ROUND_TRIP_S / 2

    def measure(self, call, *, direct, seconds=3):
        """Call with both keys at once, on one client. Returns the median time for `apart`."""
        times, ended = [], []

        async def repeat(db, key, found):
            while peek() < end:
                started = peek()
                await call(db, key)
                found.append(peek() - started)

        async def beside(db):
            while peek() < end:
                await asyncio.sleep(0.02)
                slow = asyncio.ensure_future(call(db, self.near))
                started = peek()
                await asyncio.ensure_future(call(db, self.apart))
                times.append(peek() - started)
                await slow

        async def program():
            async with AsyncClient(ROUTERS, direct=direct) as db:
                ended.append(await asyncio.gather(beside(db), repeat(db, self.near, []), return_exceptions=True))

        end = peek() + seconds
        scheduler.Loop(f"program-{next(scheduler.serial)}").create_task(program())
        self.story.wait(lambda: ended)
        expect(not any(ended[0]), f"A call fails beside a slow link: {ended[0]}")
        return sorted(times)[len(times) // 2]

    def slow_nodes(self):
        return {node.name: node.slow for node in self.story.admin.nodes() if node.slow}

    def end(self):
        network.delays_s.clear()
        return self.story


def other_shards_keep_their_pace_beside_a_slow_link():
    """With two replicas, no shard can do without the slow node."""
    s, numbers = _Links(), count()
    s.slow_down([SLOW])
    run(3)
    calls = {"put": lambda db, key: db.put(key, str(next(numbers))), "get": lambda db, key: db.get(key)}
    for name, call in calls.items():
        for direct in (True, False):
            median_s = s.measure(call, direct=direct)
            expect(median_s < 0.05, f"A {name} waits {median_s:.2f} s for a follower that it does not need.")
    expect([*s.slow_nodes()] == [SLOW], f"The status names other nodes: {s.slow_nodes()}")
    sender = Sender(s.primary)
    reads = [Read(0, 0, 0, None, [key], routes=s.routes_of(key)) for key in (s.near, s.near, s.apart)]
    with network.without_slow_messages():
        _, near, apart = map(sender.send, reads)
        s.story.faults.pause(s.primary, 0.05)  # it then handles the last two in one tick
        started = peek()
        expect(apart.succeeds and peek() - started < 0.2 and near.succeeds, "A get waits for the reply to another one.")
    return s.end()


def pause_of_a_primary_hides_a_slow_link_only_briefly():
    s = _Links()
    s.slow_down([SLOW])
    for _ in range(10):
        s.story.faults.pause(s.primary, 0.1)
        run(0.105)
    run(4)
    median_s = s.measure(lambda db, key: db.put(key, ""), direct=True)
    expect(median_s < 0.05, f"A put waits {median_s:.2f} s for a follower that it does not need.")
    return s.end()


def follower_freezes_during_a_shared_group():
    s = _Links()
    sender = Sender(s.primary)

    def write(key):
        return sender.send(Write(0, 0, 0, None, None, 0, PUT, [key], [b"1"], routes=s.routes_of(key)))

    assert write(s.near).succeeds and write(s.apart).succeeds
    s.story.cluster.machines[s.primary].disk.slow_s = 0.02  # the next two writes then share a group
    write(s.apart)
    run(0.005)
    s.story.faults.pause(SLOW, 1.2)
    started, near, apart = peek(), write(s.near), write(s.apart)
    expect(apart.succeeds and write(s.apart).succeeds and peek() - started < 0.6, "A put waits for a frozen follower.")
    expect(not near.is_done and near.succeeds, "A put does not wait for its follower.")
    s.story.cluster.machines[s.primary].disk.slow_s = 0
    return s.end()


def claims_and_barriers_wait_for_a_lane():
    s = _Links()
    db = Sender()
    s.slow_down([SLOW])
    run(3)
    version = db.put(s.near, b"old")
    with network.without_slow_messages():  # the writes must arrive before what follows them
        newer = db.write(s.near, b"new")
        run(0.05)
    outdated = db.commit({s.near: put(b"mine")}, {s.near: version})
    expect(isinstance(outdated.wait(), ConditionFailed) and newer.succeeds, "An update is lost.")
    machine, reached = s.story.cluster.machines[s.primary], []
    committer = machine.process._committer
    with network.without_slow_messages():
        writes = [db.write(s.near, b"first"), run(0.05), db.write(s.near, b"second"), run(0.05)][::2]
    machine.loop.call_soon(committer.barrier, lambda: reached.append(peek()))
    started = peek()
    s.story.wait(lambda: reached)
    expect(reached[0] - started > ROUND_TRIP_S and all(each.succeeds for each in writes), "A barrier passes a lane.")
    expect(db.get(s.near) == b"second", "Writes change their order.")
    return s.end()


def node_behind_a_slow_link_gives_way_and_returns():
    s = _Links(replicas=3)
    s.slow_down([SLOW])
    shards = lambda: s.story.cluster.topology.keyspaces["default"].shards  # noqa: E731
    expect(run(8, lambda: not any(SLOW in shard.isr for shard in shards())), "A node behind a slow link stays in sync.")
    run(2)
    expect([*s.slow_nodes()] == [SLOW], f"The status names other nodes: {s.slow_nodes()}")
    expect(not any(node.disk_problem for node in s.story.admin.nodes()), "The status blames a disk.")
    network.delays_s.clear()
    expect(run(15, lambda: all(len(shard.isr) == 3 for shard in shards())), "The node does not return.")
    return s.end()


def even_delay_and_one_bad_pair_remove_no_replica():
    s = _Links(replicas=3)

    def isr_changes():
        return sum(node.isr_changes for node in s.story.admin.nodes())

    at_start = isr_changes()  # a node that connects late has left the ISRs, and joined them again
    for names, others in ((s.story.cluster.nodes, None), ([SLOW], [s.primary])):
        network.delays_s.clear()
        s.slow_down(names, others)
        run(8)
        expect(isr_changes() == at_start, f"A delay between {names} and {others or 'all'} removes replicas.")
        expect({*s.slow_nodes()} == ({SLOW, s.primary} if others else set()), f"The status names {s.slow_nodes()}.")
    return s.end()

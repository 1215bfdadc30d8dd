"""Batches with default options: they are whole, and within one shard they cost what a plain write does."""

from contextlib import ExitStack

from shardkv import AsyncClient, Client, WriteBatch, errors
from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from tests.simulation.story import Story, expect
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run

KEYS = [b"batch-a", b"batch-z"]
BETWEEN = b"batch-m"


def _story(**shape):
    story = Story(Shape(**{"nodes": 2, "replicas": 1, "shards": 1, "partition": "range"} | shape))
    story.clients.stop()
    return story


def _client(*, direct, timeout=20):
    db = Client(ROUTERS, timeout=timeout, direct=direct)
    for _ in range(CALLS_BEFORE_DIRECT + 5):
        db.get_many(KEYS)
        run(0.01)
    return db


def _batch(value, keys=KEYS):
    batch = WriteBatch()
    for key in keys:
        batch.delete(key) if value is None else batch.put(key, value)
    return batch


def _split(story, at=BETWEEN):
    return story.admin.split_shard(story.cluster.topology.keyspace("default").shard_for(at).id, at=at)


def _counts(story):
    """Return the write requests, transactions and syncs of all nodes so far."""
    run(1)
    machines = [story.cluster.machines[name] for name in story.cluster.nodes]
    return (
        sum(each.process._service.counts["write"] for each in machines),
        sum(each.process._transactions._home.counts["commits"] for each in machines),
        sum(len(each.disk.synced) for each in machines),
    )


def _cost(story, db, **options):
    before = _counts(story)
    db.write(_batch(b"value"), **options)
    return tuple(now - then for now, then in zip(_counts(story), before, strict=True))


def batch_in_one_shard_costs_a_plain_write():
    story = _story(durability=rng.choice(["always", "os"]))
    with ExitStack() as stack:
        atomic, plain = (stack.enter_context(_client(direct=True)) for _ in range(2))
        plain.put(KEYS[0], b"the first write reserves versions, with syncs")
        new = [stack.enter_context(Client(ROUTERS)) for _ in range(2)]
        for routes, clients in ("no", new), ("current", (atomic, plain)), ("outdated", (atomic, plain)):
            if routes == "outdated":
                story.admin.wait_job(_split(story, b"c").id, timeout=20)
                run(5)
            costs = _cost(story, clients[0]), _cost(story, clients[1], atomic=False)
            expect(costs[0] == costs[1], f"With {routes} routes, a batch costs {costs[0]} instead of {costs[1]}.")
    return story


def batch_meets_a_full_disk():
    """The client has no routes, so only the router knows that the batch spans shards."""
    story = _story()
    # A last retry that arrives late would end in DeadlineExceeded.
    with _client(direct=False, timeout=2) as db, network.without_slow_messages():
        db.write(_batch(b"old"))
        story.admin.wait_job(_split(story).id, timeout=20)
        first, second = story.cluster.topology.keyspace("default").shards
        [other] = {*story.cluster.nodes} - {first.node}
        if second.node != other:
            story.admin.wait_job(story.admin.move_shard(second.id, other).id, timeout=20)
        disk = story.cluster.machines[other].disk
        story.cluster.had_full_disk, disk.room = True, 4 << 20
        run(2)
        for value in b"new", None:
            try:
                db.write(_batch(value))
            except errors.DiskFull as error:
                expect("atomic=False" in str(error), f"The refusal does not name the option: {error}")
            found = [*db.get_many(KEYS).values()]
            expect(found == [b"old"] * 2, f"The batch is half applied, or accepted by a full disk: {found}.")
        db.write(_batch(None), atomic=False)
        expect(db.count(prefix="batch-") == 0, "The advice of the refusal does not work.")
        large = [KEYS[1] + b"%01000d" % number for number in range(300)]
        db.write(_batch(None, large))  # within one shard, a full disk takes deletes of any size
        disk.room = None
    return story


def _start_writer(story):
    """Return the links from the program `writer` to the routers, and a call that makes it send a batch."""
    loop, db = scheduler.Loop("writer"), AsyncClient(ROUTERS, timeout=20, direct=False)
    connecting = loop.create_task(db.ping())
    story.wait(connecting.done)
    return [("writer", "router-1"), ("writer", "router-2")], lambda: loop.create_task(db.write(_batch(b"first")))


def _expect_applied_once(db, writing):
    expect(writing.exception() is None, f"A split makes a batch fail: {writing.exception()!r}")
    found = [*db.get_many(KEYS).values()]
    expect(found == [b"later"] * 2, f"The batch was applied twice: {found}.")


def reply_of_a_batch_is_lost_and_its_shard_splits():
    story = _story()
    links, write = _start_writer(story)
    replies = [link[::-1] for link in links]
    with Client(ROUTERS) as db:
        network.cut(replies)
        writing = write()
        while db.get(KEYS[0]) is None:
            run(0.01)
        network.cut(links)
        story.admin.wait_job(_split(story).id, timeout=20)
        db.write(_batch(b"later"))
        run(0.5)
        network.reset("writer")
        network.mend(links + replies)
        story.wait(writing.done, 25)
        _expect_applied_once(db, writing)
    return story


def batch_arrives_after_a_split_and_a_merge():
    """Its retry has become a transaction in between."""
    story = _story()
    links, write = _start_writer(story)
    with Client(ROUTERS) as db:
        with network.late_request(KEYS[0], {"writer"}, "router", 12) as arrivals:
            writing = write()
            story.wait(lambda: arrivals)
        network.cut(links)
        story.admin.wait_job(_split(story).id, timeout=20)
        run(0.5)
        network.mend(links)
        story.wait(writing.done, 25)
        expect([*db.get_many(KEYS).values()] == [b"first"] * 2, "The batch is lost, or half applied.")
        db.write(_batch(b"later"))
        left, right = story.cluster.topology.keyspace("default").shards
        story.admin.wait_job(story.admin.merge_shards(left.id, right.id).id, timeout=20)
        run(max(0, arrivals[0] - scheduler.peek()) + 1)
        _expect_applied_once(db, writing)
    return story

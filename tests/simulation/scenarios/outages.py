"""One fault harms only what depends on it: a router that is cut off, a damaged block, a starved metadata process."""

import asyncio
from contextlib import ExitStack

from shardkv import Admin, AsyncClient, Client, errors
from tests.simulation.stage import Stage
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.damage import NAME, DamagedShard
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import peek, rng, run

PAUSE_S_MAX = 6
"""For the clients of a router that is cut off."""
ONE_ROUTER = "router-1:1"


def _expect_harmless(error):
    text = str(error)
    expect("empty director" not in text and "data-loss" not in text, f"An error advises to destroy data: {text}")


async def _wait_for_news(results):
    """Watch, subscribe and wait for a job, as an asyncio program."""
    async with AsyncClient(ROUTERS, timeout=20, direct=False) as db:
        async with db.watch(prefix="news") as watch, db.topic("news").subscribe() as subscription:
            await db.get("key")
            results.append("waits")
            waits = anext(aiter(watch)), anext(aiter(subscription)), db.queue("asyncio").take(wait=60)
            results += await asyncio.gather(*waits)
        results.append(await db.put_many({f"key{number}": "" for number in range(20)}))


def router_is_cut_off_with_its_machine():
    """Programs still reach the router and the node of that machine, and all are connected to that router."""
    s, results = Stage(3, etcd=rng.random() < 0.5), []
    rows = dict.fromkeys([s.a, s.b, s.c], b"")
    with ExitStack() as stack:
        s.faults.kill("router-2", 3)
        plain, direct, patient, lone = (
            stack.enter_context(Client(ROUTERS, timeout=20, direct=False)),
            stack.enter_context(Client(ROUTERS, timeout=20)),
            stack.enter_context(Client(ROUTERS, timeout=20, direct=False, retry_writes=False)),
            stack.enter_context(Client(ONE_ROUTER, timeout=2, direct=False)),
        )
        admin = stack.enter_context(Admin(ROUTERS, timeout=20))
        for db in [direct] * 30 + [plain, patient, lone]:
            db.put_many(rows)
        admin.nodes()
        watch = stack.enter_context(plain.watch(prefix="news"))
        subscription = stack.enter_context(plain.topic("news").subscribe())
        scheduler.Loop("listener").create_task(_wait_for_news(results))
        s.story.wait(lambda: results)
        run(6)

        s.faults.cut_off_router(s.node_of(s.a), FOREVER_S)
        started_at = peek()
        expect(attempt(plain.put_many, rows) is None, "A client stays with a router that is cut off.")
        expect(peek() - started_at < PAUSE_S_MAX, f"A client stays for {peek() - started_at:.1f} s.")
        errors_seen = attempt(direct.transact, lambda tx: tx.put_many(rows)), attempt(patient.put_many, rows)
        expect(not any(errors_seen), f"A client stays with a router that is cut off: {errors_seen}")
        expect(attempt(admin.nodes) is None, "An admin stays with a router that is cut off.")
        plain.put("news", "1")
        plain.topic("news").publish("1")
        plain.queue("asyncio").put("1")
        expect(watch.poll(3) and subscription.poll(3), "A watch stays with a router that is cut off.")
        expect(run(5, lambda: len(results) == 5), f"An asyncio program stays with a router that is cut off: {results}")

        for pause_s in 0, 12:  # before and after the router has closed its silent connections to the nodes
            run(pause_s)
            with network.without_slow_messages():  # the last attempt has too little time for one
                refusals = attempt(lone.get, s.b), attempt(lone.put, s.b, ""), attempt(lone.count)
            for error in refusals:
                expect("router-1 is probably cut off" in str(error), f"The router blames others: {error}")
                _expect_harmless(error)
        for _ in range(4):
            with Client(ROUTERS, timeout=2) as new:
                expect(attempt(new.put_many, rows) is None, "A new client stays with a router that is cut off.")
        s.faults.heal()
        run(8)
        expect(attempt(lone.put_many, rows) is None, "The router stays cut off.")
        expect(not s.cluster.machines["router-1"].router._links.cut_off, "The router stays cut off.")
    return s.end()


def routers_are_left_with_one_node():
    """Each looks cut off, but the cluster is down. They must serve the shards that are left."""
    s = Stage()
    with Client(ROUTERS, timeout=3, direct=False) as db, Client(ROUTERS, timeout=0.5, direct=False) as hurried:
        db.put(s.a, "0")
        for name in s.node_of(s.b), s.node_of(s.c), "meta":
            s.faults.kill(name, FOREVER_S)
        for _ in range(30):
            expect(attempt(db.incr, s.a) is None, "A shard that is left is not served.")
            expect(attempt(hurried.get, s.a) is None, "A client with a short timeout is locked out.")
            run(0.5)
        expect(db.get(s.a) == b"30", "A write was applied twice.")
        expect(isinstance(attempt(db.get, s.b), errors.UnavailableError), "A lost shard gets another error.")
    s.faults.heal()
    s.admin.wait_ready(timeout=30)
    return s.end()


def router_without_metadata_advises_no_loss():
    """It reaches most nodes, but not those of one shard. They may have failed over without its knowledge."""
    s = Stage(3, nodes=9)
    s.faults.cut_links([("router-1", other) for other in ("meta", *s.shard_of(s.a).holders)], FOREVER_S)
    with Client(ONE_ROUTER, timeout=2, direct=False) as db:
        attempt(db.get, s.a)
        run(15)
        error = attempt(db.get, s.a)
    expect("has lost the metadata" in str(error) and "cut off" not in str(error), f"The router says: {error}")
    _expect_harmless(error)
    s.faults.heal()
    return s.end()


def _write_beside_damage(shape):
    story = Story(shape)
    story.cluster.progress.is_checked = True
    shard = DamagedShard(story, shape.replicas, is_cache=False)
    loop, end = scheduler.Loop("damaged"), peek() + 6
    writing = loop.create_task(shard.run(lambda: peek() > end))
    advice = []
    with Client(ROUTERS, timeout=1) as db:
        while peek() < end:
            expect(attempt(db.put, "healthy", "") is None, "A damaged shard stops the writes of another.")
            run(0.2)
            advice += story.admin.status().advice
    expect(shape.replicas > 1 or "node-1 has damaged data" in str(advice), "The status omits the damage.")
    story.wait(writing.done)
    story.wait(loop.create_task(shard.read_everything()).done, 60)
    with Client(ROUTERS, keyspace=NAME, timeout=10) as db:
        expect(shard.acknowledged.items() <= dict(db.scan()).items(), "The damaged shard has lost a write.")
    return story, shard.refusals


def only_copy_is_damaged_under_steady_writes():
    story, refusals = _write_beside_damage(Shape(nodes=1, replicas=1))
    expect(refusals and all(".sst" in each.message for each in refusals), f"The shard's errors are: {refusals[:1]}")
    return story


def replica_is_damaged_under_steady_writes():
    story, refusals = _write_beside_damage(Shape())
    expect(not refusals, f"A shard with healthy replicas refuses writes: {refusals[:1]}")
    return story


def oldest_shard_of_a_cache_is_damaged():
    """It cannot find keys to evict, so the other shard has to."""
    story = Story(Shape(nodes=1, replicas=1, shards=1, engine={"block_cache_bytes": 0}))
    story.clients.stop()
    story.admin.create_keyspace(NAME, partition="range", split_at=["m"], max_bytes=40_000, cache=True)
    with Client(ROUTERS, keyspace=NAME, timeout=5) as db:
        db.put_many({f"a{number}": rng.randbytes(500) for number in range(40)})
        story.admin.compact()
        run(2)
        machine = story.cluster.machines["node-1"]
        table = max(machine.directory.rglob("*.sst"), key=lambda path: path.stat().st_size)
        intact = table.read_bytes()
        table.write_bytes(bytes(10) + intact[10:])
        for number in range(10):
            error = attempt(db.put_many, {f"z{number}/{row}": rng.randbytes(500) for row in range(30)})
            expect(error is None, f"A damaged shard stops the writes of its cache: {error!r}")
        table.write_bytes(intact)
    story.admin.drop_keyspace(NAME)
    return story


def metadata_process_is_starved():
    """It runs for a moment now and then, so the answers of its healthy peers are too late for it."""
    s = Stage(3)
    s.admin.status()
    end = peek() + 20

    def starve():
        if peek() < end:
            s.faults.pause("meta", 1.2)
            scheduler.after(1.2005, starve)

    starve()
    with Admin(ROUTERS, timeout=60) as admin:
        status = admin.status()
    blamed = [each for each in status.remedies if each.steps]
    expect(not blamed, f"The status blames healthy processes: {blamed[:1]}")
    expect(any("overloaded" in text for text in status.advice), f"The status omits the cause: {status.advice}")
    run(end + 2 - peek())
    return s.end()


def plain_calls_wait_beside_a_broken_link():
    """docs/replication.md names this limit."""
    s = Stage(3)
    one, other = s.node_of(s.a), s.node_of(s.b)
    s.faults.cut_links(rng.choice([[(one, other)], [(one, other), (other, one)]]), FOREVER_S)
    end, longest_s = peek() + 15, 0.0
    with Client(ROUTERS, timeout=20) as db:
        while (started_at := peek()) < end:
            db.put(key := rng.choice([s.a, s.b, s.c]), "")
            db.get(key)
            longest_s = max(longest_s, peek() - started_at)
            run(0.1)
    scheduler.note(f"LONGEST {longest_s:.1f} s")
    expect(longest_s < 7, f"A plain call waits {longest_s:.1f} s beside a broken link.")
    s.faults.heal()
    return s.end()


def one_redis_client_of_a_counter_needs_a_lost_shard():
    """All shards are on one node, so the clients share commits. The lost one has the lowest keys."""
    story = Story(Shape(nodes=1, replicas=1, partition="range", split_at=(b"b", b"m")))
    story.clients.stop()
    machine, loop = story.cluster.machines["node-1"], scheduler.Loop("redis")
    command = rng.choice(["SET", "GETSET"])  # the commit meets the shard first, or the read
    numbers, failed, waits_s = [], set(), []

    async def count_up(own_key):
        connection = RedisConnection(["router-1"])
        for _ in range(12):
            started_at = peek()
            try:
                numbers.append((await connection.multi([("INCR", "total"), (command, own_key, "")]))[0])
            except errors.ShardKVError:
                failed.add(own_key)
                break
            waits_s.append(peek() - started_at)
        connection.close()

    tasks = [loop.create_task(count_up(key)) for key in ("c", "d", "a", "n", "o")]
    shard = story.cluster.topology.keyspaces["default"].shards[0]
    machine.loop.call_soon(machine.process._ownership.lose, shard.id, "Its tablet is damaged.")
    story.wait(lambda: all(task.done() for task in tasks), 60)
    expect(failed == {"a"}, f"The clients of {sorted(failed)} got an error.")
    expect(sorted(numbers) == [*range(1, 49)], "A Redis client has counted twice, or not at all.")
    expect(max(waits_s) < 3, f"A client has waited {max(waits_s):.1f} s for the shard of another.")
    story.faults.kill("node-1", 0.1)
    return story

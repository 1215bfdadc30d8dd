"""The data is in tables, and the page cache has none of it."""

import asyncio

from shardkv import Admin, AsyncClient, Client
from tests.simulation.stage import Sender, Stage
from tests.simulation.story import expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS

ROWS = 300


def _stage(replicas, read_s):
    """Returns the stage, and keys of one shard, each in a block of its own."""
    s = Stage(replicas)
    keys = [s.a + b"%03d" % number for number in range(ROWS)]
    with Client(ROUTERS, timeout=30) as db:
        for first in range(0, ROWS, 20):
            db.put_many({key: scheduler.rng.randbytes(3000) for key in keys[first : first + 20]})
        db.put_many({key + b"+": b"1" for key in keys[::10]})
    _make_cold(s, read_s)
    return s, keys


def _make_cold(s, read_s):
    with Admin(ROUTERS, timeout=120) as admin:
        admin.compact()
    for machine in _nodes(s):
        machine.disk.read_s, machine.disk.cached_s = read_s, 60
        for tablet in machine.process._store.catalog.tablets.values():
            tablet.rows.clear()


def _nodes(s):
    return [s.cluster.machines[name] for name in s.cluster.nodes]


def _run(s, program):
    async def with_client():
        async with AsyncClient(ROUTERS, timeout=60) as db:
            return await program(db)

    task = scheduler.Loop(f"callers-{next(scheduler.serial)}").create_task(with_client())
    s.story.wait(task.done, 120)
    return task.result()


def _end(s):
    for machine in _nodes(s):
        machine.disk.read_s = 0
    return s.end()


def a_stalled_read_delays_no_other_call_and_no_heartbeat():
    s, keys = _stage(3, read_s=4)
    hot, epoch = s.a + b"hot", s.shard_of(s.a).epoch
    s.db.put(hot, b"1")

    async def add(tx):
        tx.add(keys[30] + b"+")

    async def in_snapshot(db):
        async with db.snapshot() as snapshot:
            return len(await snapshot.get_many(keys[250:270]))

    async def scan(db):
        return len([row async for row in db.scan(keys[101], keys[109])])

    async def program(db):
        calls = asyncio.gather(
            db.exists(keys[5]),
            db.get_many(keys[200:240]),
            scan(db),
            db.count(keys[151], keys[159]),
            db.incr(keys[20] + b"+"),
            db.delete(keys[60]),
            db.transact(add),
            in_snapshot(db),
        )
        longest_s = 0
        while not calls.done():
            started = scheduler.peek()
            await db.get(hot)
            longest_s = max(longest_s, scheduler.peek() - started)
            await asyncio.sleep(0.05)
        return await calls, longest_s

    (exists, batch, scanned, counted, added, deleted, _, pinned), longest_s = _run(s, program)
    results = exists, len(batch), scanned, counted, added, deleted, pinned
    expect(results == (True, 40, 8, 8, 2, True, 20), f"Calls that waited for the disk return {results}.")
    expect(not any(each.disk.reads_on_loop for each in _nodes(s)), "A node waits for the disk on its event loop.")
    expect(longest_s < 1, f"A get from memory takes {longest_s:.1f} s beside reads from the disk.")
    expect(s.shard_of(s.a).epoch == epoch, "A slow read causes a failover.")
    return _end(s)


def cold_gets_of_many_callers_overlap():
    read_s = 0.5  # longer than any delay of the network
    s, keys = _stage(1, read_s)
    expect(s.db.get(keys[0]) and s.db.get(keys[-1]), "A key is missing.")  # loads the indexes

    senders = {key: Sender() for key in keys[6:198:6]}
    started = scheduler.peek()
    calls = [sender.read(key) for key, sender in senders.items()]
    scheduler.run(10, lambda: sum(sent.is_done for sent in calls) >= 24)  # of 32, since the network delays a few
    reads = (scheduler.peek() - started) / read_s
    expect(all(sent.succeeds for sent in calls), "A get from the disk fails.")
    expect(reads >= 1, "The gets have not reached the disk.")
    expect(reads < 24 / 10, f"24 cold gets take as long as {reads:.0f} reads of the disk.")
    return _end(s)


def the_status_names_the_slowdowns_of_nodes():
    s = Stage(1)
    for machine in _nodes(s)[:2]:
        machine.process._reporter.slowdowns = ["Reads block."]
    scheduler.run(10, lambda: False)
    notes = s.story.admin.status().notes
    expect(f"On {', '.join([*s.cluster.nodes][:2])}: Reads block." in notes, f"The status notes {notes}.")
    return s.end()


def more_cold_gets_than_the_disk_can_queue():
    s, keys = _stage(1, read_s=1)
    expect(s.db.get(keys[0]) and s.db.get(keys[-1]), "A key is missing.")  # loads the indexes
    values = _run(s, lambda db: asyncio.gather(*map(db.get, keys)))
    expect(all(values), "A get from the disk finds nothing.")
    expect(not any(each.disk.reads_on_loop for each in _nodes(s)), "A node waits for room in the queue of its disk.")
    return _end(s)


def the_upkeep_of_watches_waits_for_the_disk_apart():
    s, keys = _stage(3, read_s=0)
    with Client(ROUTERS, timeout=60) as db, db.watch(prefix=s.a) as watch:
        db.put(keys[0], b"brief", ttl=30)
        db.put_many(dict.fromkeys(keys[100:], b"long"), ttl=3000)
        _make_cold(s, read_s=0.05)
        for machine in _nodes(s):
            for tablet in machine.process._store.catalog.tablets.values():
                for table in tablet.tables():
                    table.blocks.files.get(table.path).is_absent(0, 1)  # from now on, its reads count
        db.put(keys[1], b"new")
        db.watch(keys[50]).close()
        db.delete_range(keys[-5], keys[-1])
        expired = next(event.key for event in watch if event.kind == "expire")
    expect(expired == keys[0], f"The watch reports the expiry of {expired}.")
    expect(not any(each.disk.reads_on_loop for each in _nodes(s)), "A node waits for the disk on its event loop.")
    return _end(s)

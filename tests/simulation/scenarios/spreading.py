"""Range keyspaces that spread by themselves, through faults. The feature `spreading` adds that to random stories."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from shardkv import Client, InvalidArgument, KeyspaceFull, Table
from shardkv.control.shards.node_steps import parse_label
from shardkv_node.engine.transfer.outgoing import Outgoing
from shardkv_node.watch.pruning import Pruning
from tests.simulation.sites import Sites, new_keyspace
from tests.simulation.story import Story, expect
from tests.simulation.workloads import spreading
from tests.simulation.workloads.spreading import SPLIT_BYTES
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run

VALUE_BYTES = 400


def _story(**shape):
    spreading.split_early()
    story = Story(Shape(nodes=3, replicas=1, shards=1), **spreading.SETTINGS)
    story.slow_down(0.2)
    story.admin.create_keyspace("events", partition="range", **shape)
    return story


def _rows(step, *, is_ascending):
    keys = (b"event:%06d" % (10 * step + number if is_ascending else rng.randrange(10**6)) for number in range(10))
    return {key: rng.randbytes(VALUE_BYTES) for key in keys}


def _strike(faults, cluster):
    faults.strike(
        rng.choice(["kill", "pause", "power_loss", "kill_meta"]), rng.choice(cluster.nodes), rng.uniform(0.2, 2)
    )


def _expect_spread(cluster, name="events"):
    def is_spread():
        return len({shard.node for shard in cluster.topology.keyspaces[name].shards}) > 1

    expect(run(30, is_spread), f"Keyspace {name} stays on one node.")


def keyspace_spreads_through_faults_and_keeps_its_tags_whole():
    story, rows, is_ascending = _story(), {}, rng.random() < 0.5
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        for step in range(24):
            batch = _rows(step, is_ascending=is_ascending) | {b"a:{tag}:%d" % step: bytes(2 * VALUE_BYTES)}
            db.put_many(batch)
            rows |= batch
            if step % 8 == 4:
                _strike(story.faults, story.cluster)
            run(0.4)
        _expect_spread(story.cluster)
        expect(dict(db.scan()) == rows, "The rows have changed.")
    starts = [shard.start for shard in story.cluster.topology.keyspaces["events"].shards]
    expect(not any(start.startswith(b"a:{tag}:") for start in starts), f"A tag was cut: {starts}")
    return story


@dataclass
class _Order:
    number: int


def _small_story(**settings):
    story = Story(Shape(nodes=3, replicas=1, shards=1), **spreading.SETTINGS | settings)
    story.slow_down(0.2)
    story.admin.create_keyspace("events", partition="range")
    return story


def _starts(story):
    return [shard.start for shard in story.cluster.topology.keyspaces["events"].shards]


def _nodes(story):
    return len({shard.node for shard in story.cluster.topology.keyspaces["events"].shards})


def each_node_gets_a_part_and_a_table_and_a_log_stay_whole():
    story = _small_story(auto_split=False)
    spreading.spread_few_keys()
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        db.put_many({f"{letter}{number}": "" for letter in "az" for number in range(15)})
        db.table(Table("orders", _Order, key="number")).put_many([*map(_Order, range(120))])
        db.transact(lambda tx: [tx.append("log:", "entry") for _ in range(100)])
        run(2)
        story.admin.change_settings(auto_split=True)
        _strike(story.faults, story.cluster)
        run(30, lambda: len(_starts(story)) == _nodes(story) == 3)
        for group in b"orders:", b"log:":
            is_cut = any(start.startswith(group) and start != group for start in _starts(story))
            expect(not is_cut, f"The keys under {group} were cut: {_starts(story)}")
        expect(_nodes(story) == 3, "A node has no part.")
        db.append("log:", "next")
    return story


def _keep_reading(db, keys, seconds, condition):
    for _ in range(50 * seconds):
        db.get(rng.choice(keys))
        if run(0.02, condition):
            return


def busy_shard_is_shared_through_faults_and_its_queue_stays_whole():
    story = _small_story(**spreading.split_for_load())
    keys = [b"%s%02d" % (prefix, number) for prefix in (b"a", b"q:{mail}:a", b"q:{mail}:b") for number in range(15)]
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        db.put_many(dict.fromkeys(keys, b"value"))
        _keep_reading(db, keys, 2, lambda: False)
        _strike(story.faults, story.cluster)
        _keep_reading(db, keys, 25, lambda: _nodes(story) > 1)
        expect(not any(start.startswith(b"q:{mail}:") for start in _starts(story)), f"A tag was cut: {_starts(story)}")
        expect(len(_starts(story)) > 1 and _nodes(story) > 1, "The busy shard stays on one node.")
        expect([*dict(db.scan())] == keys, "The rows have changed.")
    return story


def missing_keys_in_the_end_of_a_log_are_often_read():
    story = _small_story(**spreading.split_for_load())
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        db.append("log:", "first")
        _keep_reading(db, [b"log:reader:%02d" % number for number in range(40)], 8, lambda: len(_starts(story)) > 1)
        try:
            db.append("log:", "second")
        except InvalidArgument as error:
            expect(False, f"The log is blocked: {error}")
    return story


def ascending_keys_continue_on_another_node():
    return _tails_move(descends=False)


def descending_keys_continue_on_another_node():
    return _tails_move(descends=True)


def _tails_move(*, descends):
    story, tails = _story(), set()
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        for step in sorted(range(30), reverse=descends):
            db.put_many(dict(sorted(_rows(step, is_ascending=True).items(), reverse=descends)), ttl=600)
            run(1)
            tails.add(story.cluster.topology.keyspaces["events"].shards[0 if descends else -1].id)
    jobs = story.cluster.topology.jobs.values()
    expect(any(job.args.get("expires") for job in jobs), "No shard was split at its end.")
    expect(any(job.args.get("by") == "growth" and tails & {*job.done} for job in jobs), "No tail has moved.")
    return story


def watched_tail_moves_without_the_history_of_its_parent():
    story, copied = _story(), []
    story.admin.change_settings(balance_after_ms=20_000)
    pin_tablet = Outgoing.pin_tablet

    def noting(outgoing, number):
        pin = pin_tablet(outgoing, number)
        sizes = (sum(meta.size for _, meta in each) for each in (pin.manifest.tables, pin.manifest.records))
        copied.append((parse_label(pin.manifest.label).shard, *sizes))
        return pin

    async def slowly(shedding, key, step=Pruning.step):
        await asyncio.sleep(0.5)
        return await step(shedding, key)

    Outgoing.pin_tablet, Pruning.step = noting, slowly
    with Client(ROUTERS, keyspace="events", timeout=30) as db, db.watch(keep=600) as watch:
        rows, seen = {}, []
        for step in range(4):
            for key, value in _rows(step, is_ascending=True).items():
                db.put(key, value), run(0.1 if step < 2 else 1)
                rows[key] = value
        while events := watch.poll(3):
            seen += [event.key for event in events]
    expect(sorted(seen) == sorted(rows), "A watcher got a gap, or a duplicate.")
    tails = {
        each for job in story.cluster.topology.jobs.values() if job.args.get("by") == "growth" for each in job.done
    }
    moved = [history for shard, _, history in copied if shard in tails]
    expect(moved, "No tail has moved.")
    expect(max(moved, default=0) < 0.75 * SPLIT_BYTES, f"A tail has moved the history of its parent: {copied}")
    return story


def overwritten_keyspace_is_never_split():
    story = _story()
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        for _ in range(40):
            db.put_many(_rows(0, is_ascending=True))
            run(0.25)
    jobs = [job.args for job in story.cluster.topology.jobs.values() if job.args.get("by") == "size"]
    expect(not jobs, f"Dead rows have caused a split: {jobs}")
    return story


def maximum_size_holds_while_a_keyspace_spreads():
    max_bytes = 8 * SPLIT_BYTES
    story, rows = _story(max_bytes=max_bytes, when_full="refuse"), {}
    with Client(ROUTERS, keyspace="events", timeout=30) as db:
        for step in range(45):
            for key, value in _rows(step, is_ascending=False).items():
                with suppress(KeyspaceFull):
                    db.put(key, value)
                    rows[key] = value
            if step == 12:
                _strike(story.faults, story.cluster)
            run(0.3)
        _expect_spread(story.cluster)
        expect(dict(db.scan()) == rows, "The rows have changed.")
    size = sum(len(key) + len(value) for key, value in rows.items())
    expect(0.8 * max_bytes <= size <= 1.2 * max_bytes, f"The keyspace has {size} bytes, at a maximum of {max_bytes}.")
    story.admin.drop_keyspace("events")  # the last checks write to every keyspace
    return story


def keyspace_spreads_at_both_sites():
    spreading.split_early()
    s, is_ascending = Sites(), rng.random() < 0.5
    for site in s.east, s.west:
        site.admin.change_settings(**spreading.SETTINGS)
    s.keep_transferring(0.5)
    with new_keyspace(s.east, "events", partition="range") as db:
        for step in range(24):
            db.put_many(_rows(step, is_ascending=is_ascending))
            if step % 8 == 4:
                site = rng.choice([s.east, s.west])
                _strike(site.faults, site.cluster)
            run(0.5)
    s.stop_programs()
    s.expect_equal(s.west)
    for site in s.east, s.west:
        _expect_spread(site.cluster)
    return s

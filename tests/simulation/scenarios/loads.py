"""Bulk loads at the moments that need their rules. shardkv_node/bulk/build.py lists those."""

import shutil

from shardkv import Client, errors
from shardkv.control.commands.restore import stagings
from shardkv_node.bulk import bulk_load
from shardkv_node.engine.rows.columns import SEQNO_BITS
from tests.simulation.story import Story, expect
from tests.simulation.world.cluster import ROUTERS, SPARE, Shape
from tests.simulation.world.scheduler import rng, run

FOLDER = SPARE / "directed-loads"
KEYSPACE = "loaded"
KEYS = [b"key-%02d" % number for number in range(30)]


def _story():
    story = Story(Shape(nodes=4, replicas=rng.choice([1, 3]), shards=1))
    story.clients.stop()
    return story


def _write(name, keys, value):
    path = FOLDER / "in" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"key,value\n" + b"".join(b"%b,%b\n" % (key, value) for key in keys))


def _start_over(keys, value):
    shutil.rmtree(FOLDER, ignore_errors=True)
    _write("a.csv", keys, value)


def _load(story, **options):
    return bulk_load(story.admin, FOLDER / "in", KEYSPACE, build_dir=FOLDER, replace=True, shards=3, **options)


def _fails(story, kind=errors.InvalidArgument, **options):
    try:
        _load(story, **options)
    except kind:
        return True
    return False


def _stop_in(story, phase, **options):
    def stop(progress):
        if progress.phase == phase:
            raise errors.LaunchError("The load is stopped.")

    assert _fails(story, errors.LaunchError, on_progress=stop, **options)


def _expect_values(value, finding):
    with Client(ROUTERS, keyspace=KEYSPACE, timeout=20) as db:
        expect(db.get_many(KEYS) == dict.fromkeys(KEYS, value), finding)


def loads_replace_each_other():
    story, key = _story(), KEYS[0]
    _start_over(KEYS, b"first")
    _load(story)
    _expect_values(b"first", "Loaded keys have vanished.")
    with Client(ROUTERS, keyspace=KEYSPACE, timeout=20) as db:
        _, loaded = db.get(key, with_version=True) or (None, 0)
        term = db.put(key, b"written") >> SEQNO_BITS

        _write("b.csv", KEYS, b"last")
        options = {"partition": "range", "last_wins": True, "ttl": 1000}
        _stop_in(story, "reading", **options)
        run(10)
        _load(story, resume=True, **options)
        _expect_values(b"last", "An earlier row has won.")
        expect(db.ttl(key) <= 991, "A retry has changed an expiry.")
        expect(db.get(key, with_version=True)[1] != loaded, "Two loads have the same version.")
        expect(db.put(key, b"written") >> SEQNO_BITS < term + 20, "A load has skipped many terms.")
        shards = story.cluster.topology.shards.by_keyspace[KEYSPACE].values()
        expect(max(db.count(shard.start, shard.stop) for shard in shards) < 20, "One shard has most rows.")
    return story


def bad_loads_replace_nothing():
    story = _story()
    _start_over(KEYS, b"good")
    _load(story)

    _start_over([], b"")
    expect(_fails(story), "An empty load has replaced the data.")
    _start_over(KEYS * 2, b"twice")
    expect(_fails(story), "Repeated keys are accepted.")
    _start_over(KEYS[:9], b"partial")
    _write("_temporary/b.csv", KEYS[9:], b"partial")
    expect(_fails(story), "A partial load has replaced the data.")

    _start_over(KEYS, b"expired")
    _stop_in(story, "sorting", ttl=1)
    run(2)
    expect(_fails(story, ttl=1, resume=True), "An expired load has replaced the data.")

    _start_over(KEYS, b"wrong")
    _stop_in(story, "sorting")
    _write("a.csv", KEYS, b"corrected")
    expect(_fails(story, resume=True), "A load has mixed two attempts.")

    def fail_in_the_cluster(progress):
        if any(stagings(story.cluster.topology)):
            raise errors.LaunchError("The load is stopped.")

    _start_over(KEYS, b"uploaded")
    assert _fails(story, errors.LaunchError, on_progress=fail_in_the_cluster, replicas=3)
    expect(not any(stagings(story.cluster.topology)), "A failed load has left its staging.")
    _expect_values(b"good", "A failed load has changed the data.")
    return story

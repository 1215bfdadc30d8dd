"""Rows that expire or are deleted on nodes that are never idle."""

from shardkv.wire.checks import DELETE
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.world import scheduler

VALUE_BYTES = 4000


def _stores(stage):
    return [each.process._store for each in stage.cluster.machines.values() if each.runs and each.process]


def _work(stage, seconds):
    for _ in range(seconds):
        stage.db.put(stage.c + b"alive", b"yes")
        scheduler.run(1)


def _fill(stage, keys, ttl_ms=0):
    assert stage.db.commit({key: put(scheduler.rng.randbytes(VALUE_BYTES), ttl_ms) for key in keys}).succeeds


def _expect_files_below(stage, limit_bytes, what):
    sizes = [store.file_bytes for store in _stores(stage)]
    expect(max(sizes) < limit_bytes, f"{what} rows stay on the disks: {sizes} bytes, not below {limit_bytes}.")


def events_with_a_ttl_keep_coming():
    """Every copy levels off near the size of the live rows."""
    stage, ttl_s, keys_per_s = Stage(replicas=3), 8, 5
    events = stage.a + b"~"  # above all other keys, so that no tables overlap
    for second in range(60):
        _fill(stage, [events + b"%03d:%d" % (second, number) for number in range(keys_per_s)], 1000 * ttl_s)
        scheduler.run(1)
    _expect_files_below(stage, 3 * ttl_s * keys_per_s * VALUE_BYTES, "Expired")
    return stage.end()


def large_values_are_deleted_beside_a_trickle_of_writes():
    """The deletes never fill a memtable."""
    stage = Stage(replicas=3)
    keys = [stage.a + b"%03d" % number for number in range(100)]
    _fill(stage, keys)
    _work(stage, 5)
    assert stage.db.commit(dict.fromkeys(keys[10:], (DELETE, b"", 0))).succeeds
    _work(stage, 60)
    _expect_files_below(stage, 3 * 10 * VALUE_BYTES, "Deleted")
    return stage.end()


def expired_table_hides_older_rows():
    stage = Stage(replicas=3)
    keys = [stage.a + b"%03d" % number for number in range(100)]
    _fill(stage, keys)
    _fill(stage, keys[:20], ttl_ms=3000)
    _work(stage, 8)
    expect(not any(map(stage.db.get, keys[:20])), "An overwritten value has returned.")
    return stage.end()

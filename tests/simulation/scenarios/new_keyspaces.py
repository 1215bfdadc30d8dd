"""A keyspace is used through a router that hears of it later than the one that has created it."""

from shardkv import Admin, Client, errors
from tests.simulation.stage import Stage
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import network
from tests.simulation.world.scheduler import peek, rng, run

CREATOR, LATE_ROUTER = "router-1:1", "router-2:1"
FIRST_CALLS = (
    lambda db: db.put("key", ""),
    lambda db: db.get("key"),
    lambda db: db.count(),
    lambda db: list(db.scan()),
    lambda db: db.delete_range(prefix="key"),
    lambda db: db.transact(lambda tx: tx.add("number")),
    lambda db: db.watch(prefix="key").close(),
    lambda db: db.snapshot().close(),
)


def _delay_news(stage):
    network.delays_s.update({(meta, "router-2"): 0.4 for meta in stage.cluster.metas})


def keyspace_is_used_at_once():
    s = Stage(etcd=rng.random() < 0.5)
    _delay_news(s)
    with Admin(CREATOR, timeout=10) as admin:
        for number, call in enumerate(FIRST_CALLS):
            with Client(LATE_ROUTER, keyspace=f"new-{number}", timeout=5) as db:
                admin.create_keyspace(f"new-{number}", shards=1)
                error = attempt(call, db)
                expect(error is None, f"A router refuses a new keyspace: {error!r}")
    network.delays_s.clear()
    return s.end()


def keyspace_is_created_again():
    s = Stage(etcd=rng.random() < 0.5)
    with Admin(CREATOR, timeout=10) as admin, Client(LATE_ROUTER, keyspace="again", timeout=5) as db:
        admin.create_keyspace("again", shards=1)
        db.put("old", "")
        _delay_news(s)
        for call in FIRST_CALLS:
            admin.drop_keyspace("again")
            admin.create_keyspace("again", shards=1)
            error = attempt(call, db)
            expect(error is None, f"A router refuses a new keyspace: {error!r}")
            expect(db.get("old") is None, "A router serves a dropped keyspace.")
            run(1)
    network.delays_s.clear()
    return s.end()


def keyspace_is_dropped_beside_a_silent_router():
    s = Stage(etcd=rng.random() < 0.5)
    s.admin.create_keyspace("brief", shards=1)
    s.faults.pause("router-2", 3)
    with Admin(CREATOR, timeout=1) as admin:
        error = attempt(admin.drop_keyspace, "brief")
    expect(error is None, f"A silent router fails the drop of a keyspace: {error!r}")
    run(3)
    return s.end()


def unknown_keyspace_is_refused_quickly():
    s = Stage()

    def expect_refusal(timeout_s, within_s):
        with Client(LATE_ROUTER, keyspace="typo", timeout=timeout_s) as db:
            started_at = peek()
            error = attempt(db.put, "key", "")
        expect(isinstance(error, errors.UnknownKeyspace), f"An unknown keyspace gets another error: {error!r}")
        expect(peek() - started_at < within_s, f"The refusal of a keyspace takes {peek() - started_at:.1f} s.")

    expect_refusal(10, within_s=0.8)
    s.faults.pause("meta", 4)
    expect_refusal(1, within_s=1)
    expect_refusal(10, within_s=2.8)
    run(2)
    s.faults.kill("meta", FOREVER_S)
    run(0.5)
    expect_refusal(10, within_s=0.8)
    s.faults.heal()
    s.admin.wait_ready(timeout=30)
    return s.end()

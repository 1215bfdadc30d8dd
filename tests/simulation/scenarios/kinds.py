"""Changes of a keyspace's kind, beside everything else that depends on its rows."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from unittest.mock import patch

from msgspec.structs import replace

from shardkv import AsyncClient, Client, errors
from shardkv.control.shards import meta_txn
from shardkv.topology.documents import Loss
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Write
from shardkv.wire.messages import Kind
from shardkv.wire.transactions import commit_frame
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import expand_u64
from shardkv_node.repartition.leader import RepartitionLeader
from shardkv_node.repartition.receiver import Receiver
from shardkv_node.replication.core.membership import START_GRACE_S
from tests.simulation.sites import Sites
from tests.simulation.stage import DELETION, Sender, Stage, put
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run

STEPS = ["kind.copied", "kind.drained", "kind.finished", "kind.commit"]


def _stage(replicas=None, **shape):
    return Stage(replicas or rng.choice([1, 3]), **{"partition": rng.choice(["hash", "range"])} | shape)


def _kind_of(s):
    return s.cluster.topology.keyspace_documents["default"].partition


def _start(s, **options):
    return s.admin.set_partition("default", "range" if _kind_of(s) == "hash" else "hash", **options)


def _finish(s, job):
    job = s.admin.wait_job(job.id, timeout=60)
    expect(job.state == "done" and _kind_of(s) == job.asked["partition"], f"The change has ended as {job}.")
    _expect_one_keyspace(s)


def _expect_one_keyspace(s):
    topology = lambda: s.cluster.topology  # noqa: E731
    expect(run(20, lambda: not topology().unfinished_keyspaces), "The other keyspace is left.")
    expect(not topology().repartitions, "The attempt is left.")


def _paused_after_its_scan(s):
    """Return a job whose nodes have copied their rows. The last of them has taken seconds."""
    for prefix in s.a, s.b, s.c:
        s.db.put(prefix + b"zz", bytes(6000))
    job = _start(s, rate_bytes_s=6000)
    s.story.wait(lambda: _copiers(s) and all(not any(_is_scanning(copier)) for copier in _copiers(s)))
    return job


def _copiers(s):
    processes = [each.process for each in s.cluster.machines.values() if each.runs and each.process]
    return [local.copier for each in processes for local in each._repartitions._attempts.values() if local.copier]


def _is_scanning(copier):
    return [source.frontier is not None for source in copier._sources] or [True]


def _put_shard(s, shard):
    builder = meta_txn.MetaTxnBuilder(s.cluster.topology)
    builder.put_shard(shard)
    txn = builder.txn()
    s.cluster.machines[s.cluster.store_host].loop.create_task(s.cluster.store.txn(txn.compares, txn.puts))


def _at(s, step, call):
    """Start a change, and return it once `call` has got the node that has reached a failpoint."""
    reached = []
    s.faults.ambush([step], lambda node: (reached.append(node), call(node)))
    job = _start(s)
    assert run(15, lambda: reached), "The scenario waits in vain."
    return job


def kind_changes_beside_versions_retries_and_readers():
    s, session = _stage(router={"page_bytes_max": 1024}), rng.randbytes(16)
    additions = {s.b + b"sum": (Kind.INCR, b"1", 0), s.c + b"sum": (Kind.INCR, b"1", 0)}
    rows = {b"row:%03d" % number: b"%0400d" % number for number in range(150)}
    s.faults.kill(s.node_of(s.c), 0.1)  # its versions are now above those of the other nodes
    run(4)
    with Client(ROUTERS, timeout=20) as db, patch.object(meta_txn, "FULL_COMPARES", rng.choice([12, 100])):
        db.put_many(rows)
        db.put(s.a + b"ttl", b"1", ttl=100)
        assert s.db.commit(additions, session=session).succeeds
        before = [*db.scan(with_version=True)]
        deleted_version = db.put(s.c + b"gone", b"1")
        db.delete(s.c + b"gone")
        with db.watch(prefix="row:") as watch:
            cursor = watch.cursor
        runs, scan = [], iter(db.scan(prefix="row:"))
        first = next(scan)

        def change_within(tx):
            runs.append(tx.get(s.b + b"sum"))
            if len(runs) == 1:
                _finish(s, _start(s))
            tx.put(s.a + b"copy", runs[-1])

        with db.snapshot() as snapshot:
            db.transact(change_within)
            expect(dict(snapshot.scan(prefix="row:")) == rows, "A snapshot has lost rows.")
        expect(len(runs) == 2 and db.delete(s.a + b"copy"), f"The open transaction has run {len(runs)} times.")
        expect(dict([first, *scan]) == rows, "A scan has lost rows.")
        expect([*db.scan(with_version=True)] == before, "The rows have other versions.")
        expect(50 < db.ttl(s.a + b"ttl") < 100, "A row has another TTL.")
        expect(db.put(s.c + b"gone", b"2") > deleted_version, "A version went back.")
        assert s.db.commit(additions, session=session, again=True).succeeds
        s.expect_values(dict.fromkeys(additions, b"1"), "A retry was applied again")
        with suppress(errors.CursorExpired), db.watch(prefix="row:", cursor=cursor) as watch:
            watch.poll(1)
            expect(False, "A cursor has passed the change.")
        for name in s.cluster.nodes:  # the copied rows are only in the logs
            s.faults.power_loss(name, 0.5)
        run(3)
        expect([*db.scan(prefix="row:", with_version=True)] == [r for r in before if r[0] in rows], "Recovery differs.")
    return s.end()


def watches_start_while_the_kind_changes():
    s, is_running = _stage(), [True]
    rows = [prefix + b"row" for prefix in (s.a, s.b, s.c)]
    assert s.db.commit(dict.fromkeys(rows, put(b"1"))).succeeds

    async def keep_starting():
        async with AsyncClient(ROUTERS, timeout=20) as db:
            while is_running:
                try:
                    watch = await db.watch(stop=b"~%d" % rng.getrandbits(32), initial=True)  # a new range needs a write
                except errors.CursorExpired:
                    expect(False, "A new watch has expired before its start.")
                    return
                async with watch:
                    listed = []
                    with suppress(errors.CursorExpired):
                        while (event := await anext(watch)).kind != "ready":
                            listed.append(event.key)
                        expect(sorted(key for key in listed if key in rows) == rows, f"A watch has listed {listed}.")

    tasks = [scheduler.Loop(f"watcher-{number}").create_task(keep_starting()) for number in range(3)]
    _finish(s, _start(s))
    is_running.clear()
    for task in tasks:
        expect(run(30, task.done), "A watch does not start.")
        task.result()
    return s.end()


def kind_changes_under_writes_to_copied_keys():
    s = _stage()
    for prefix in s.a, s.b, s.c:
        s.db.put(prefix + b"old", b"1")
    job = _paused_after_its_scan(s)
    with Client(ROUTERS, timeout=20) as db:
        db.delete(s.a + b"old")
        db.put_many({s.b + b"old": b"2", s.c + b"new": b"2"})
    _finish(s, job)
    s.expect_values({s.a + b"old": None, s.b + b"old": b"2", s.c + b"new": b"2"}, "The copy has missed a write")
    return s.end()


def copied_rows_of_a_key_have_rising_versions():
    """`store repair` keeps the row with the highest version. The new shards get higher versions than the old one."""
    s = _stage(1, partition="range")
    s.faults.kill(s.node_of(s.c), 0.1)
    run(4)
    keys, versions, apply = [s.b + b"%d" % number for number in range(9)], defaultdict(list), Memtable.apply

    def note(memtable, stored_keys, kinds, column, *others):
        for key, version in zip(stored_keys, expand_u64(column, len(stored_keys)), strict=True):
            versions[memtable, key].append(version)
        return apply(memtable, stored_keys, kinds, column, *others)

    job = _paused_after_its_scan(s)
    s.admin.pause_job(job.id)
    s.admin.set_job_rate(job.id, 0)
    with (
        patch.object(Memtable, "apply", note),
        patch.object(RepartitionLeader, "_switch", lambda *_: asyncio.sleep(0, "Later.")),
    ):
        s.admin.resume_job(job.id)
        for change in put(b"1"), DELETION, put(b"2"):
            assert s.db.commit(dict.fromkeys(keys, change)).succeeds
            run(0.5)
    _finish(s, job)
    rows = [each for (_, key), each in versions.items() if key in keys and len(each) == 3]
    assert len(rows) == 2 * len(keys)
    expect(all(each == sorted(each) for each in rows), f"The versions of a key go back: {max(rows)}")
    return s.end()


def kind_changes_across_a_restart():
    s = _stage()
    s.db.put(s.b + b"old", b"1")
    job = _paused_after_its_scan(s)
    s.admin.pause_job(job.id)
    run(1)
    with Client(ROUTERS, timeout=20) as db:
        db.delete(s.b + b"old")
    s.faults.kill(s.node_of(s.b), 0.5)
    run(3)
    s.admin.set_job_rate(job.id, 0)
    s.admin.resume_job(job.id)
    _finish(s, job)
    s.expect_values({s.b + b"old": None}, "A deleted key is back")
    return s.end()


def old_primary_misses_the_commit_of_a_kind():
    s = _stage(1)
    key, primary = s.b + b"late", s.node_of(s.b)
    direct, route = Sender(primary), s.route_of(key)
    job = _at(s, "kind.commit", lambda leader: s.faults.cut_links([(s.cluster.store_host, primary)], 1))
    run(0.3)
    is_written = direct.send(Write(0, 0, 0, None, None, 0, PUT, [key], [b"1"], routes=[route])).succeeds
    _finish(s, job)
    s.expect_values({key: b"1" if is_written else None}, "A write was lost in the switch")
    return s.end()


def follower_takes_over_before_the_commit_of_a_kind():
    """The commit is on its way for a while, and is too small to compare all shards."""
    s = _stage(3)
    run(START_GRACE_S)
    key = s.b + b"late"
    primary = s.node_of(key)

    def delay(leader):
        s.faults.cut_links([(leader, s.cluster.store_host)], 1.7)
        _put_shard(s, replace(s.shard_of(key), successor=s.node_of(s.c)))
        scheduler.after(0.1, s.faults.kill, primary, 3)  # as a follower, it would still copy the write

    with patch.object(meta_txn, "FULL_COMPARES", 5), Client(ROUTERS, timeout=20) as db:
        job = _at(s, "kind.commit", delay)
        run(0.3)
        db.put(key, b"1")
        _finish(s, job)
    s.expect_values({key: b"1"}, "A write was lost in the switch")
    return s.end()


def kind_changes_beside_a_prepared_participant():
    s = _stage()
    job = _paused_after_its_scan(s)
    s.admin.pause_job(job.id)
    s.admin.set_job_rate(job.id, 0)
    keys = s.c + b"1", s.b + b"1"
    links = [(s.node_of(s.c), s.node_of(s.b))]
    strike = lambda node: s.faults.cut_links(links, 0.7)  # noqa: E731
    assert s.stop_at("home.committed", strike, dict.fromkeys(keys, put(b"1")), home=keys[0]).succeeds
    s.admin.resume_job(job.id)
    _finish(s, job)
    s.expect_whole(*keys)
    return s.end()


def batch_of_a_copy_arrives_late():
    receive, delayed = Receiver.receive, []

    async def receive_late(receiver, request):
        await asyncio.sleep(1.5)
        with suppress(errors.ShardKVError):
            await receive(receiver, request)

    async def lose_the_first(receiver, request):
        if b"outdated" in request.rows.data and not delayed:
            delayed.append(asyncio.ensure_future(receive_late(receiver, request)))
            raise errors.ShardUnavailable("The connection broke.")
        return await receive(receiver, request)

    with patch.object(Receiver, "receive", lose_the_first):
        s = _stage()
    s.db.put(s.b + b"key", b"outdated")
    s.db.put(s.a + b"large", bytes(20_000))
    s.db.put(s.a + b"zz", b"waits for the rate")
    job = _start(s, rate_bytes_s=12_000)
    s.story.wait(lambda: delayed)
    run(0.5)
    s.db.put(s.b + b"key", b"current")
    _finish(s, job)
    s.expect_values({s.b + b"key": b"current"}, "A late batch has overwritten a row")
    return s.end()


def kind_changes_between_different_clocks():
    s = _stage(1, clock_offsets_s=(0, 3600, -3600))
    keys = [prefix + b"ttl" for prefix in (s.a, s.b, s.c)]
    with Client(ROUTERS, timeout=20) as db:
        for key in keys:
            db.put(key, b"1", ttl=100)
        _finish(s, _start(s))
        ttls = [db.ttl(key) for key in keys]
    expect(all(50 < (ttl or 0) < 100 for ttl in ttls), f"The rows have other TTLs: {ttls}")
    return s.end()


def only_an_absent_node_knows_the_new_kind():
    """The fourth node has no old shard, and gets the only new one."""
    s = _stage(1, nodes=4, partition="hash")
    (absent,) = {*s.cluster.nodes} - {*map(s.node_of, (s.a, s.b, s.c))}
    links = [(s.cluster.store_host, name) for name in s.cluster.nodes if name != absent]
    _at(s, "kind.commit", lambda leader: s.faults.cut_links(links, 1.5))
    s.story.wait(lambda: _kind_of(s) == "range")
    s.db.put(s.b + b"new", b"1")
    s.faults.take_away(absent, 8)
    s.cluster.lose_metadata()
    s.story.operate("rebuild", [])
    run(12)
    s.expect_values({s.b + b"new": b"1"}, "The rebuild has gone back to the old shards")
    return s.end()


def kind_does_not_change_without_room_or_with_a_loss():
    s = _stage(1)
    s.db.put(s.a + b"large", rng.randbytes(30_000))
    job = _start(s, rate_bytes_s=1000)
    s.faults.full_disk(s.node_of(s.b), 8)
    s.cluster.machines[s.node_of(s.b)].disk.room = 20_000
    job = s.admin.wait_job(job.id, timeout=20)
    expect(job.state == "failed" and "disk" in job.problem, f"On a full disk, it has ended as {job}.")
    _expect_one_keyspace(s)
    run(15)
    shard = s.shard_of(s.b)
    _put_shard(s, replace(shard, losses=[Loss(shard.start, shard.stop, 1, True)]))
    run(0.5)
    refusal = attempt(_start, s)
    expect(refusal is not None and "lost data" in refusal.hint, "The kind changes while a loss is open.")
    s.admin.forget_loss("default")
    return s.end()


def writes_outrun_the_copy():
    s = _stage(1)
    s.admin.change_settings(stuck_ms=3000)
    job = _start(s, rate_bytes_s=30_000)
    s.admin.pause_job(job.id)
    for number in range(400):
        s.db.put(s.b + b"%d" % number, bytes(2000))
        run(0.03)
        if number == 10:
            s.admin.resume_job(job.id)
        elif s.cluster.topology.jobs[job.id].ended_ms:
            break
    job = s.admin.job(job.id)
    expect(job.state == "failed" and "higher rate" in job.problem, f"Behind its writers, the job is {job}.")
    _expect_one_keyspace(s)
    return s.end()


def drop_goes_before_a_change_of_kind():
    s = _stage()
    s.db.put(s.b + b"gone", b"1")
    job = _paused_after_its_scan(s)
    drop = s.admin.wait_job(s.admin.drop_range("default", prefix=s.b + b"gone").id, timeout=30)
    s.admin.set_job_rate(job.id, 0)
    _finish(s, job)
    expect(drop.state == "done" and s.db.get(s.b + b"gone") is None, f"The drop is undone, or has ended as {drop}.")
    return s.end()


def change_of_kind_is_interrupted():
    """The clients of the story keep calling, and their history is checked."""
    nodes, replicas = rng.choice([(3, 1), (3, 3), (4, 3)])
    s = Story(Shape(nodes=nodes, replicas=replicas, partition=rng.choice(["hash", "range"])))
    s.slow_down(0.3)
    step, fault = rng.choice(STEPS), rng.choice(["kill", "kill", "power_loss", "pause", "kill_meta", "cancel"])
    is_cancelled = fault == "cancel"
    job = _at(s, step, lambda node: s.faults.strike("pause" if is_cancelled else fault, node, rng.choice([0.3, 3])))
    if is_cancelled:
        attempt(s.admin.cancel_job, job.id)
    job = s.admin.wait_job(job.id, timeout=60)
    is_changed = _kind_of(s) == job.asked["partition"]
    expect(job.state == ("done" if is_changed or not is_cancelled else "cancelled"), f"It has ended as {job}.")
    expect(is_changed == (job.state == "done"), f"The keyspace has the other kind than {job} says.")
    _expect_one_keyspace(s)
    return s


def standby_follows_a_change_of_kind():
    s = Sites()
    s.keep_transferring(0.3)
    _finish(s.east, _start(s.east))
    before = len(s.acknowledged)
    s.wait(lambda: len(s.acknowledged) > before + 2)
    s.stop_programs()
    s.expect_equal(s.west)
    expect(_kind_of(s.west) == _kind_of(s.east), "The standby has the old kind.")
    expect(isinstance(attempt(_start, s.west), errors.ReadOnly), "A standby changes its kind by itself.")
    return s


def many_shards_switch_their_kind_in_time():
    """The swap takes two transactions, and each sync takes 30 ms."""
    s = Story(Shape(replicas=rng.choice([1, 3]), shards=120))
    s.clients.stop()
    for name in s.cluster.nodes:
        s.cluster.machines[name].disk.slow_s = 0.03
    job, longest_s = _start(s), 0
    with Client(ROUTERS, timeout=20) as db:
        while not s.cluster.topology.jobs[job.id].ended_ms:
            started_at = scheduler.peek()
            db.put(b"key", b"1")
            longest_s = max(longest_s, scheduler.peek() - started_at)
    _finish(s, job)
    expect(longest_s < 2, f"A write has waited for {longest_s:.1f} s.")
    return s


def calls_that_began_in_the_other_kind_end_correctly():
    """A transaction with reads has lost its answer, and the partitions are those of the old shards."""
    s = _stage()
    rows = {prefix + b"%02d" % number: b"1" for prefix in (s.a, s.b, s.c) for number in range(20)}
    rows[s.b + b"large"] = rng.randbytes(700_000)
    keys, session = [s.a + b"sum", s.c + b"sum"], rng.randbytes(16)
    first_id = s.cluster.topology.keyspaces["default"].first_id

    def commit(session, again):
        frame = commit_frame(dict.fromkeys(keys, (Kind.INCR, b"1", 0)), {s.b + b"absent": 0}, first_id=first_id)
        frame.sessions, frame.numbers, frame.again = session, 1, again
        return s.db.send(frame)

    with Client(ROUTERS, timeout=20) as db:
        db.put_many(rows)
        assert commit(session, False).succeeds
        before, partitions = [*db.scan()], db.partitions(size=100_000)
        _finish(s, _start(s))
        expect(commit(session, True).succeeds, "The retry of an applied transaction fails, so it would run again.")
        expect(not commit(rng.randbytes(16), True).succeeds, "A transaction commits with reads of the old shards.")
        expect(sorted(row for each in partitions for row in db.scan_partition(each)) == before, "The rows differ.")
    return s.end()

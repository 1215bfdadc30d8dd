"""Appends (T48 to T55), and logs beside restores, maximum sizes, watches and `follow`."""

import asyncio
from contextlib import suppress

from shardkv import AuthError, Client, InvalidArgument, KeyspaceFull
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.times import format_time
from shardkv.logs.format import FIRST_GENERATION, LogKeys
from shardkv.wire.appends import stand_in
from shardkv.wire.transactions import APPEND
from tests.simulation.scenarios.early_commits import _groups_at, _run_callers
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.workloads.following import FOLLOWED
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import rng, run


def _entry(log, value=b"entry"):
    return {stand_in(log, 0): (APPEND, value, 0)}


def _rows(*bounds, **options):
    with Client(ROUTERS, timeout=15) as db:
        return list(db.scan(*bounds, **options))


def _run_job(s, job):
    assert s.admin.wait_job(job.id, timeout=30).state == "done"


def _refusal(call, *arguments):
    try:
        call(*arguments)
    except (InvalidArgument, AuthError, KeyspaceFull) as error:
        return error
    return None


def callers_append_to_one_log():
    s = Stage(rng.choice([1, 3]), sync_s=0.01)
    log, runs, entries, before = s.c + b"log:", [], [], _groups_at(s, s.c)

    async def ship(tx, order):
        runs.append(order)
        tx.put(s.a + order, b"sent")
        return tx.append(log, order)

    async def call(db, caller):
        for number in range(4):
            order = b"%d:%d" % (caller, number)
            entries.append(((await db.transact(ship, order)).key, order))

    _run_callers(s, call, range(16))
    expect(_rows(prefix=log) == sorted(entries), "The log differs from what was appended.")
    expect(len(runs) == 64 and _groups_at(s, s.c) - before < 48, "Appends take turns.")
    return s.end()


def append_is_sent_again():
    """Also after a merge has brought another key of its commit into the home, and after a split."""
    s = Stage()
    log, session = s.a + b"log:", rng.randbytes(16)

    def send(*, again):
        changes = {s.b: put(b"paid")} | _entry(log)
        return s.db.commit(changes, session=session, again=again, home=stand_in(log, 0)).wait().versions

    version = send(again=False)
    for change in (
        lambda: None,
        lambda: _run_job(s, s.admin.merge_shards(s.shard_of(s.a).id, s.shard_of(s.b).id)),
        lambda: _run_job(s, s.admin.split_shard(s.shard_of(s.a).id)),
    ):
        change()
        repeated = send(again=True)
        expect(len(_rows(prefix=log)) == 1, "A retry appends twice.")
        expect(repeated == version, f"A retry gets the version {repeated}, not {version}.")
    return s.end()


def callers_append_if_a_log_is_empty():
    """The range that they read ends below their stand-ins."""
    s = Stage()
    log = s.a + b"log:"

    async def take(tx):
        if not await tx.count(log, log + b"8"):
            await asyncio.sleep(0.05)
            tx.put(s.b + rng.randbytes(4), b"")
            tx.append(log, b"first")

    _run_callers(s, lambda db, caller: db.transact(take), range(6))
    expect(len(_rows(prefix=log)) == 1, "A phantom entry commits.")
    return s.end()


def append_has_read_another_shard():
    s = Stage()
    log, version = s.a + b"log:", s.db.put(s.b, b"old")
    with Client(ROUTERS, timeout=15) as db:
        db.count(prefix=log)
        s.faults.hung_disk(s.node_of(s.a), 1)
        sent = s.db.commit(_entry(log), {s.b: version})
        run(0.05)
        s.db.put(s.b, b"new")
        is_seen = db.count(log, log + b"8")
    expect(is_seen or not sent.succeeds, "A reader sees a later write, but not the entry.")
    return s.end()


def log_has_an_imported_entry():
    s = Stage()
    log = s.a + b"log:"
    s.db.put(log + b"7" * 16 + b"0000", b"imported")
    expect(not s.db.commit(_entry(log)).succeeds, "An entry lands below an older one.")
    return s.end()


def named_log_has_a_generation_that_its_writer_has_not_seen():
    s, keys = Stage(), LogKeys("orders")
    with Client(ROUTERS, timeout=15) as db, Client(ROUTERS, timeout=15) as outdated:
        outdated.log("orders").append(b"first")
        db.put(imported := keys.entry("0" * 8 + "7" * 20), b"imported")
        last = db.log("orders").append(b"second")
        db.delete(imported)
        with outdated.transaction() as tx:
            entry = tx.log("orders").append(b"third")
    expect(entry.position > last, "An outdated client appends below the end.")
    return s.end()


def log_is_split_after_its_end():
    """The refusal names the merge that helps. A split at its last entry does no harm."""
    s = Stage(partition="range")
    log = s.b + b"log:"
    with Client(ROUTERS, timeout=15) as db:
        keys = [db.append(log, b"")]
        _run_job(s, s.admin.split_shard(s.shard_of(log).id, at=keys[0] + b"\0"))
        keys.append(db.append(log, b""))
        _run_job(s, s.admin.split_shard(s.shard_of(keys[1]).id, at=log + b"8"))
        run(0.5)  # a router that learns of the split meanwhile sends it again, and the refusal becomes OutcomeUnknown
        error, halves = _refusal(db.append, log, b""), [s.shard_of(key).id for key in (keys[1], log + b"8")]
        is_advised = error and "`shardkv shard merge {} {}`".format(*halves) in error.hint
        expect(is_advised, f"An entry is stored in the wrong shard, or the advice is wrong: {error!r}")
        _run_job(s, s.admin.merge_shards(*halves))
        keys.append(db.append(log, b""))
    expect(_rows(prefix=log, keys_only=True) == keys, "The log differs from what was appended.")
    return s.end()


def user_may_write_only_the_stand_ins():
    s = Stage()
    log, token = s.a + b"log:", s.admin.add_user("ada")
    for prefix, is_allowed in (log + b"f", False), (log, True):
        s.admin.grant("ada", "write", keyspace="default", prefix=prefix)
        for direct in False, True:
            with Client(ROUTERS, user="ada", password=token, direct=direct) as db:
                error = _refusal(db.append, log, b"")
            expect(is_allowed or isinstance(error, AuthError), "A user appends without the right.")
            expect(not (is_allowed and error), f"A user with the right cannot append: {error!r}")
    return s.end()


def _bound_for_a_busy_log(s, log):
    """Return where the load would be split, if half of it reads a key below the entries."""
    sample = s.cluster.machines[s.node_of(log)].process._reporter._sample
    sample.stop, stop = lambda: None, sample.stop  # the node is not busy enough to sample by itself
    for _ in range(4):
        sample.start_round()
        for _ in range(20):
            s.db.commit(_entry(log))
            s.db.read(log + b"!head", log + b"!head").wait()  # reads that are joined count for less
        run(0.3)
    middle = sample.judge(s.shard_of(log), 0).middle
    stop()
    return middle


def busy_log_is_sampled_for_a_split():
    s = Stage(partition="range")
    log = s.b + b"log:"
    middle = _bound_for_a_busy_log(s, log)
    expect(middle is None or middle <= log, f"A busy log would be split at {middle!r}.")
    return s.end()


def busy_log_has_a_busy_key_below_its_entries():
    s = Stage(partition="range")
    log = s.b + b"log:"
    s.db.commit({log + b"!head": put(b"0")}).wait()
    middle = _bound_for_a_busy_log(s, log)
    expect(middle is None or middle <= log + b"!head", f"A busy log would be split at {middle!r}.")
    return s.end()


def busy_named_log_is_sampled_for_a_split():
    s, keys = Stage(partition="range"), LogKeys("orders")
    s.db.commit({keys.trimmed: put(b"0" * 28)}).wait()
    sample = s.cluster.machines[s.node_of(keys.entries)].process._reporter._sample
    sample.stop, stop = lambda: None, sample.stop
    for _ in range(4):
        sample.start_round()
        for _ in range(20):
            s.db.commit(_entry(keys.prefix_of(FIRST_GENERATION)), keys.conditions_of(FIRST_GENERATION))
            s.db.read(keys.trimmed).wait()
        run(0.3)
    middle = sample.judge(s.shard_of(keys.entries), 0).middle
    stop()
    expect(middle is None or middle < keys.entries, f"A busy log would be split at {middle!r}.")
    return s.end()


def log_goes_back_and_continues():
    """Each way of undoing its writes removes the last entry. The next one still sorts after that."""
    s = Stage(rng.choice([1, 3]))
    log, following = s.a + b"log:", s.story.operations.following
    with Client(ROUTERS, timeout=30) as db:
        following.run(1)
        kept = last = db.append(log, b"kept")
        s.admin.create_backup(LOCATION)
        following.run(1)
        moment = format_time(max(following.moments))
        for undo in (
            lambda: s.admin.restore_backup(FOLLOWED, at=moment, keyspace="default", prefix=log),
            lambda: s.admin.restore_backup(FOLLOWED, at=moment, replace=True),
            lambda: s.admin.restore_backup(LOCATION, replace=True),
            lambda: _run_job(s, s.admin.drop_range("default", kept + b"\0", log + b"~")),
            lambda: db.delete_range(kept + b"\0", log + b"~"),
        ):
            key = db.append(log, b"undone")
            expect(key > last, f"The entry {key!r} lands below {last!r}.")
            last = key
            undo()
            wait_usable(db, 5)
            expect(_rows(prefix=log) == [(kept, b"kept")], "The log has not gone back.")
        expect(db.append(log, b"") > last, "An entry lands below one that was undone.")
    return s.end()


def watch_gets_the_keys_of_entries():
    s = Stage(rng.choice([1, 3]))
    log, events = s.a + b"log:", []
    with Client(ROUTERS, timeout=15) as db, db.watch(prefix=log) as watch:
        _run_callers(s, lambda db, number: db.append(log, b"%d" % number), range(10))
        watch.catch_up()
        while not watch.is_caught_up:
            events += [(event.key, event.value) for event in watch.poll()]
    expect(len(events) == 10 and events == _rows(prefix=log), f"The events differ from the log: {events}")
    return s.end()


def log_fills_its_keyspace():
    s = Stage()
    s.admin.create_keyspace("small", shards=1)
    s.admin.set_size("small", "1M", when_full="refuse")
    keys = []
    with Client(ROUTERS, keyspace="small", timeout=15) as db:
        with suppress(KeyspaceFull):
            while len(keys) < 20:
                keys.append(db.append("{log}", bytes(100_000)))
        expect(9 <= len(keys) <= 11, f"A keyspace of 1 MiB takes {len(keys)} entries of 100 kB.")
        expect([*db.scan(keys_only=True)] == keys, "The log differs from what was appended.")
        db.delete_range("{log}", keys[-1])
        expect(not _refusal(db.append, "{log}", bytes(100_000)), "Trimming a log makes no room.")
    s.admin.drop_keyspace("small")
    return s.end()

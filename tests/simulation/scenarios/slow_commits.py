"""A commit is slow or in doubt. Those who do not need its slow part continue, and the others keep their place."""

from contextlib import suppress

from shardkv import Client, errors
from shardkv.wire.messages import Op
from shardkv.wire.transactions import ClaimKind, ClaimRequest
from shardkv_node.writes.committer import LINGER_S
from tests.simulation.scenarios.commits import ADD
from tests.simulation.stage import Stage, keep_adding, put
from tests.simulation.story import expect
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import peek, rng, run


def _timed(call):
    started = peek()
    call()
    return peek() - started


def hung_participant_holds_no_key_of_the_home():
    s = Stage()
    s.cluster.machines[s.node_of(s.b)].disk.slow_s = 0.01  # it then syncs in its thread, and keeps answering pings
    for _ in range(20):
        s.db.put(s.b, b"0")
    s.cluster.machines[s.node_of(s.b)].disk.hangs_until = peek() + 8
    stop = keep_adding(s, 8, lambda number: [s.a, s.b + b"%d" % number])
    run(1.3)
    waits = [_timed(lambda: (s.db.put(s.a, b"0"), run(0.2))) - 0.2 for _ in range(5)]
    expect(max(waits) < 0.3, f"A write on a healthy node waits for a hung one: {waits}")
    stop()
    return s.end()


def commits_on_a_slow_disk():
    s = Stage()
    s.cluster.machines[s.node_of(s.b)].disk.slow_s = 2.0
    attempts = []

    def add(tx):
        attempts.append(True)
        tx.add(s.a), tx.add(s.b)

    with Client(ROUTERS, timeout=30) as db:
        try:
            for _ in range(2):
                db.transact(add)
        except errors.ShardKVError as error:
            expect(False, f"A transaction fails on a slow disk: {error!r}")
    expect(len(attempts) == 2, f"A retry conflicts with its own earlier attempt: {len(attempts)} attempts.")
    s.cluster.machines[s.node_of(s.b)].disk.slow_s = 0
    s.expect_values({s.a: b"2", s.b: b"2"})
    s.expect_no_locks(10)
    return s.end()


def plain_calls_keep_their_place_behind_slow_commits():
    s = Stage()
    s.cluster.machines[s.node_of(s.a)].disk.slow_s = 2.0
    stop = keep_adding(s, 8, lambda number: [s.a])
    run(3)
    write, read = s.db.write(s.a, b"0"), s.db.read(s.a)
    expect(write.succeeds and read.succeeds, f"A plain call loses its place: {write.result!r}, {read.result!r}")
    stop()
    return s.end()


def put_passes_a_queue_of_reservations():
    s = Stage()
    claims = [ClaimRequest(ClaimKind.RESERVATION, rng.randbytes(24), [], [], [s.a], [], 300) for _ in range(8)]
    reservations = [s.db.call(Op.CLAIM, claim) for claim in claims]
    run(0.05)
    expect(_timed(lambda: s.db.put(s.a, b"")) < 1, "A put waits for the whole queue.")
    expect(all(each.succeeds for each in reservations), "A reservation loses its place.")
    return s.end()


def waiters_for_a_commit_in_doubt_let_others_pass():
    s, free = Stage(), b"free"
    s.stop_at("home.prepared", lambda node: s.faults.kill(node, 8), {s.a: ADD, s.b: ADD}, deadline_ms=500)
    claim = ClaimRequest(ClaimKind.RESERVATION, rng.randbytes(24), [], [], [s.b, s.b + free], [], 100)
    waiting = s.db.call(Op.CLAIM, claim, 5000)
    run(2.2)
    wait_s = _timed(lambda: (s.db.put(s.b + free, b"1"), s.db.commit({s.b + free: ADD, s.c: ADD}).wait()))
    expect(wait_s < 0.5 and s.db.get(s.b + free) == b"2", "A key waits for a commit in doubt that does not have it.")
    expect("in doubt" in str(waiting.wait()), f"The error does not name the cause: {waiting.result!r}")
    with Client(ROUTERS, timeout=1) as db, suppress(errors.ShardUnavailable):
        try:
            db.transact(lambda tx: tx.add(s.b))
        except errors.TransactionConflict as error:
            expect("in doubt" in str(error), f"The error does not name the cause: {error!r}")
    s.expect_no_locks(10)
    return s.end()


def finish_shares_a_sync_unless_it_is_awaited():
    s = Stage()
    committer = s.cluster.machines[s.node_of(s.b)].process._committer
    before = committer.groups
    for number in range(10):
        assert s.db.commit({s.a: put(b""), s.b + b"%d" % number: put(b"")}).succeeds
    expect(committer.groups - before <= 12, f"Ten commits take {committer.groups - before} groups on a participant.")
    assert s.db.commit({s.a: put(b""), s.b: put(b"")}).succeeds
    expect(_timed(lambda: s.db.get(s.b)) < LINGER_S / 2, "A read waits for a FINISH that lingers.")
    return s.end()


def node_restarts_while_its_late_part_is_discarded():
    """The home tries to connect to the node's last start, which never answers."""
    stage = Stage()
    changed = {stage.a: put(b"1"), stage.b: put(b"1")}
    node, home = stage.node_of(stage.b), stage.node_of(stage.a)
    stage.faults.kill(node, 0.1)
    stage.story.wait(lambda: stage.cluster.topology.nodes[node].incarnation > 1)
    stage.faults.cut_links([(home, node)], 4)
    run(0.3)
    stage.db.commit(changed, deadline_ms=2000).wait()
    stage.faults.kill(node, 0.5)
    run(5)
    expect(stage.db.commit(changed).succeeds, "Commits are refused although all nodes run.")
    return stage.end()

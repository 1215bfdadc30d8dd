"""A commit is interrupted at each of its steps, or its shards change hands while a participant waits for its FINISH."""

from functools import partial

from shardkv import AsyncClient, errors
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.faults import COMMIT_STEPS
from tests.simulation.world.scheduler import run

OUTAGE_S = 2.5
TWO_DAYS_S = 2 * 86400


async def _add_to_both(keys, outcome):
    async def add(tx):
        for key in keys:
            tx.put(key, b"%d" % (int(await tx.get(key, b"0")) + 1))

    try:
        async with AsyncClient(ROUTERS, direct=False, timeout=20) as db:
            await db.transact(add)
        outcome.append(None)
    except errors.ShardKVError as error:
        outcome.append(error)


def _interrupt(s, step, fault, victim, total):
    """Returns the number of commits so far."""
    case, outcome, struck, loop = f"{fault} of the {victim} at {step}", [], [], scheduler.Loop("caller")
    names = {"router": ROUTERS.replace(":1", "").split(","), "home": [s.node_of(s.a)], "part": [s.node_of(s.b)]}

    def strike(_):
        struck.append(step)
        for name in names.get(victim, ()):
            getattr(s.faults, fault)(name, OUTAGE_S)
        if victim == "client":
            getattr(loop, fault)()

    s.faults.ambush([step], strike)
    loop.create_task(_add_to_both([s.a, s.b], outcome))
    s.story.wait(lambda: struck)
    if victim != "client":
        run(OUTAGE_S)
        s.admin.wait_ready(timeout=30)
    expect(run(3, lambda: not s.locks() and (outcome or victim == "client")), f"A lock is left after a {case}.")
    s.db = s.db if victim != "router" else Sender()
    found = {int(s.db.get(key) or 0) for key in (s.a, s.b)}
    allowed = [{total}, {total + 1}] if victim == "client" and not outcome else [{total + 1}]
    expect(found in allowed and not any(outcome), f"After a {case}: {found} instead of {total + 1}, and {outcome}.")
    loop.kill()
    run(0.3)
    return max(found)


def _interrupt_everywhere(replicas, fault):
    s, total = Stage(replicas), 0
    for step in COMMIT_STEPS:
        for victim in ("client", "router", "home", "part"):
            total = _interrupt(s, step, fault, victim, total)
    return s.end()


def single_copies_are_killed_at_each_step():
    return _interrupt_everywhere(1, "kill")


def single_copies_freeze_at_each_step():
    return _interrupt_everywhere(1, "pause")


def replicas_are_killed_at_each_step():
    return _interrupt_everywhere(3, "kill")


def replicas_freeze_at_each_step():
    return _interrupt_everywhere(3, "pause")


def _with_waiting_participant(replicas, change, *, nodes=3):
    """The commit is acknowledged. The home cannot learn where `b` is served until the change is over."""
    s = Stage(replicas, nodes=nodes)
    home = s.node_of(s.a)
    if replicas == 1:
        s.commit_without_finish(FOREVER_S, {s.a: put(b"1"), s.b: put(b"1")})
    else:  # the home stays connected to its followers, so it has to lose its calls in another way
        peers = s.cluster.machines[home].process._transactions.peers
        s.faults.ambush(["home.prepared"], lambda node: setattr(peers, "_channel_to", _unreachable))
        assert s.db.commit({s.a: put(b"1"), s.b: put(b"1")}).succeeds
    change(s)
    s.db = Sender()
    read = s.db.read(s.b)
    run(0.5)
    expect(
        not read.is_done or not read.succeeds or read.result.values == [b"1"], "A get misses an acknowledged commit."
    )
    if replicas > 1:
        del peers._channel_to
    s.faults.heal()
    s.expect_values({s.a: b"1", s.b: b"1"})
    return s.end()


def _unreachable(node):
    raise errors.ShardUnavailable("The scenario has cut this connection.")


def _move(s):
    s.admin.wait_job(s.admin.move_shard(s.shard_of(s.b).id, s.node_of(s.c)).id)
    s.faults.cut_links([(s.node_of(s.a), s.node_of(s.b))], FOREVER_S)


def participant_moves():
    return _with_waiting_participant(1, _move)


def participant_fails_over():
    def fail_over(s):
        old = s.node_of(s.b)
        s.faults.kill(old, FOREVER_S)
        s.story.wait(lambda: s.node_of(s.b) != old)

    return _with_waiting_participant(3, fail_over)


def participant_is_refilled_and_then_served():
    def refill(s):
        primary, survivor, refilled = s.node_of(s.b), s.node_of(s.a), s.node_of(s.c)
        s.faults.lose_disk(refilled, 0.1)
        run(2)
        s.admin.wait_ready(timeout=30)
        s.admin.wait_job(s.admin.move_shard(s.shard_of(s.b).id, refilled).id)
        assert s.node_of(s.b) not in (primary, survivor)

    return _with_waiting_participant(3, refill)


def participant_loses_its_replicas():
    return _with_waiting_participant(3, lambda s: s.admin.wait_job(s.admin.set_replicas("default", 1).id))


def participant_outlasts_a_rebuild():
    def rebuild(s):
        run(1.5)
        s.cluster.lose_metadata()
        s.cluster.rebuild()
        run(3)

    return _with_waiting_participant(1, rebuild)


def participant_waits_for_two_days():
    def wait(s):
        s.faults.kill(s.node_of(s.a), FOREVER_S)
        for machine in s.cluster.machines.values():
            machine.clock.offset_s += TWO_DAYS_S
        s.faults.kill(s.node_of(s.b), 0.1)
        run(2)
        s.admin.compact([s.node_of(s.b)])

    return _with_waiting_participant(1, wait)


def _with_prepared_participants():
    """The home is down with its commit record, and `b` and `c` are locked."""
    s = Stage()
    s.admin.create_backup(LOCATION)
    kill = partial(s.faults.kill, seconds=FOREVER_S)
    s.stop_at("home.committed", kill, dict.fromkeys([s.a, s.b, s.c], put(b"1")), deadline_ms=300).wait()
    return s


def keyspace_is_restored_over_participants():
    s = _with_prepared_participants()
    s.faults.heal()
    s.faults.cut_links([(s.node_of(s.a), s.node_of(key)) for key in (s.b, s.c)], 8)
    run(2)
    s.admin.restore_backup(LOCATION, replace=True)
    s.expect_values(dict.fromkeys([s.a, s.b, s.c]), "A participant reaches the restored keyspace")
    s.expect_no_locks()
    run(8)
    s.expect_values(dict.fromkeys([s.a, s.b, s.c]), "A participant reaches the restored keyspace")
    return s.end()


def keyspace_is_dropped_with_participants():
    s = _with_prepared_participants()
    s.story.operate("drop_keyspace", "default")
    s.expect_no_locks()
    s.faults.heal()
    s.story.wait(lambda: "default" not in s.cluster.topology.keyspace_documents)
    s.admin.create_keyspace("default", shards=3, replicas=1)
    s.expect_values(dict.fromkeys([s.a, s.b, s.c]), "A participant reaches the new keyspace")
    return s.end()


def home_is_recovered_without_its_record():
    s = _with_prepared_participants()
    s.cluster.wipe(home := s.node_of(s.a))
    s.faults.heal()
    run(2)
    assert s.story.operate("recover", [home]) is None
    s.admin.wait_ready(timeout=30)
    s.expect_no_locks()
    s.expect_values(dict.fromkeys([s.a, s.b, s.c]))
    return s.end()


def participant_is_recovered_without_its_row():
    s = _with_prepared_participants()
    s.faults.lose_disk(lost := s.node_of(s.b), 0.1)
    s.faults.heal()
    run(2)
    assert s.story.operate("recover", [lost]) is None
    s.admin.wait_ready(timeout=30)
    s.expect_no_locks()
    s.expect_values({s.a: b"1", s.b: None, s.c: b"1"}, "More is lost than was accepted")
    return s.end()

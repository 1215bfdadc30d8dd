"""Moves of an only copy that must end in a certain way. `interruptions` has every step under every fault."""

from contextlib import suppress

from shardkv.errors import DeadlineExceeded, OutcomeUnknown
from shardkv.wire.frames import Call
from shardkv.wire.messages import NOTHING, Op
from tests.simulation.interruptions import Interruption
from tests.simulation.stage import Sender
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.world import network, scheduler


def _status_of(node):
    return Sender(node).send(Call(0, 0, 0, None, Op.STATUS, NOTHING)).wait()


def _move():
    case = Interruption("move_only_copy")
    return case, case.roles["primary"][0], case.roles["learner"][0]


def fence_is_lifted_when_the_target_stands_still():
    case, source, target = _move()
    job = case.run_until("learner:target.commit", lambda node: scheduler.block(6))
    case.story.wait(lambda: case.shards()[0].problem, seconds=5)
    [shard] = case.shards()
    expect(shard.node == source and f"Node {target} did not confirm" in shard.problem, f"The move has left {shard}.")
    scheduler.run(0.1)
    expect(shard.id in _status_of(source)["shards"], "The source does not serve again.")
    return case.end(job)


def _metadata_is_away(step):
    """Nobody decides anything meanwhile."""
    case, source, target = _move()
    with suppress(DeadlineExceeded, OutcomeUnknown):  # the move may reach the step before the operator has its answer
        case.run_until(step, lambda node: case.faults.cut_links([("meta", None), (None, "meta")], FOREVER_S))
    job = case.cluster.topology.jobs[max(case.cluster.topology.jobs)]
    scheduler.run(3)
    owners = [node for node in (source, target) if case.shard.id in _status_of(node)["shards"]]
    expect(len(owners) <= 1, "Both nodes serve the shard.")
    expect(owners or _status_of(source)["report"]["fenced"] == [case.shard.id], "The source hides its fence.")
    case.faults.heal()
    return case.end(job)


def metadata_is_away_from_the_fence_on():
    return _metadata_is_away("primary:source.fenced")


def metadata_is_away_from_the_confirmation_on():
    return _metadata_is_away("learner:target.commit")


def metadata_is_away_from_the_commit_on():
    return _metadata_is_away("learner:target.committed")


def _link_breaks_in_the_transfer(*, resets, cut_s):
    case, source, target = _move()
    job = case.admin.move_shard(case.shard.id, target, rate_bytes_s=2000)

    for _ in range(100):
        if any(each["bytes_done"] for each in _status_of(target)["report"]["changes"]):
            break
        scheduler.run(0.1)
    assert case.shards()[0].node == source and case.shards()[0].change, "The transfer is not under way."
    if resets:
        network.reset(source)
    case.faults.cut_links([(source, target), (target, source)], cut_s)
    scheduler.run(cut_s)
    case.admin.set_job_rate(job.id, 0)
    story = case.end(job)
    expect(len(case.attempts) == 1, "The move was aborted, although its link was soon back.")
    return story


def connection_of_a_move_is_reset():
    return _link_breaks_in_the_transfer(resets=True, cut_s=0)


def link_of_a_move_stalls():
    return _link_breaks_in_the_transfer(resets=False, cut_s=0.3)


def link_of_a_move_stalls_and_loses_what_was_sent():
    return _link_breaks_in_the_transfer(resets=True, cut_s=0.3)

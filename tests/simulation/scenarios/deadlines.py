"""A router answers every row before its deadline, whatever the nodes do, and keeps nothing afterward."""

from dataclasses import replace

from shardkv.errors import Draining, Overloaded, ShardFenced, ShardKVError, TryAgain
from shardkv.limits import DEFAULT_LIMITS, KIB
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Read, Refused, Write
from shardkv_node.service import NodeService
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.load import Load
from tests.simulation.world import cluster, network, scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.scheduler import rng

TIMEOUTS_S = (0.2, 0.3, 0.5, 1.0)


def _stage():
    """Return a stage and a key of each of its shards. No message is slow by chance, since these stories are timed."""
    stage = Stage()
    network.latency = lambda: 0.0005
    scheduler.run(0.3)
    return stage, [stage.a, stage.b, stage.c]


def _ask(stage, frame, timeout_s):
    """Send a frame to the router. Returns, for each row, the time until its answer, and whether that is an error."""
    started_at = scheduler.peek()
    answers = {}
    everything = range(len(frame.keys))

    def on_reply(reply):
        if isinstance(reply, ShardKVError | Refused):
            failed = answered = {*everything} - answers.keys()
        else:
            failed = {place for problem in reply.problems for place in problem.places}
            answered = failed | {*(everything if reply.places is None else reply.places)}
        expect(answered.isdisjoint(answers), "A row was answered twice.")
        answers.update({place: (scheduler.peek() - started_at, place in failed) for place in answered})
        return len(answers) < len(everything)

    frame.deadline_ms = int(timeout_s * 1000)
    stage.db.send_with_callback(frame, on_reply)
    scheduler.run(timeout_s, lambda: len(answers) == len(everything))
    expect(len(answers) == len(everything), f"A row has no answer at its deadline of {timeout_s} s: {frame}")
    return [answers[place] for place in sorted(answers)]


def _expect_idle_routers(world):
    forwarders = [machine.router._forwarder for machine in world.machines.values() if machine.router]
    is_idle = scheduler.run(5, lambda: not any(each.in_flight or each.parked for each in forwarders))
    expect(is_idle, "A router still holds a request that has ended.")


def _expect_errors_in_time(stage, keys):
    for timeout_s in TIMEOUTS_S:
        write = Write(0, 0, 0, None, rng.randbytes(16), 1, PUT, keys, keys)
        for frame in (Read(0, 0, 0, None, keys), Read(0, 0, 0, None, keys, apart=True), write):
            answers = _ask(stage, frame, timeout_s)
            expect(all(is_error for _, is_error in answers), f"A row succeeds without its node: {frame}")
    _expect_idle_routers(stage.cluster)
    return stage.story


def stopped_node_delays_only_its_own_rows():
    stage, keys = _stage()
    stage.faults.pause(stage.node_of(stage.b), FOREVER_S)
    with network.without_slow_messages():
        answers = _ask(stage, Read(0, 0, 0, None, keys, apart=True), timeout_s=2)
    for key, (seconds, is_error) in zip(keys, answers, strict=False):
        is_right = is_error and seconds > 1.85 if key == stage.b else not is_error and seconds < 0.06
        expect(is_right, f"The row {key} is answered after {seconds:.2f} s, {'with' if is_error else 'no'} error.")
    return stage.story


def deadlines_pass_while_all_nodes_are_stopped():
    stage, keys = _stage()
    for name in stage.cluster.nodes:
        stage.faults.pause(name, FOREVER_S)
    return _expect_errors_in_time(stage, keys)


def deadlines_pass_while_all_nodes_are_dead():
    stage, keys = _stage()
    for name in stage.cluster.nodes:
        stage.faults.kill(name, FOREVER_S)
    return _expect_errors_in_time(stage, keys)


def deadlines_pass_while_all_shards_are_fenced():
    stage, keys = _stage()
    stage.faults.pause("meta", FOREVER_S)  # a new view would lift the fences
    for shard in map(stage.shard_of, keys):
        machine = stage.cluster.machines[shard.node]
        machine.loop.call_soon(machine.process._ownership.fence, shard.id, shard.epoch + 1)
    story = _expect_errors_in_time(stage, keys)
    for name in stage.cluster.nodes:
        stage.faults.kill(name, 0.1)
    return story


def nodes_refuse_and_ignore_frames_while_shards_change():
    """The ledgers check that a refused row was not applied, and an acknowledged one once."""
    story = Story(Shape(replicas=1, shards=3, partition="range", split_at=(b"f", b"p")))
    story.cluster.progress.on_trouble()
    NodeChecks(story.cluster)
    handle = NodeService.handle

    def is_handled(opened):
        chance = rng.random() if isinstance(opened.request, Read | Write) else 1
        if chance < 0.08:
            opened.fail(rng.choice([Draining, Overloaded, ShardFenced])("Not now."))
        return chance > 0.085

    def handle_most(service, batch, **options):
        handle(service, [*filter(is_handled, batch)], **options)

    NodeService.handle = handle_most
    network.lost_replies.update(dict.fromkeys(story.cluster.nodes, 0.03))
    story.load = Load(story, ledgers=["async", "async"], crowds=[], pause_s=0.01, has_ttls=False)
    for operation in ["move_shard", "split_shard", "merge_shards"] * 2:
        story.operate(operation)
        scheduler.run(0.5)
    NodeService.handle = handle
    network.lost_replies.clear()
    story.slow_down()
    story.clients.stop()
    _expect_idle_routers(story.cluster)
    return story


def _expect_refusals_in_time(stage, send):
    """`send` gets a key and a timeout. Its writes cannot start, so none may have an unknown outcome, or be applied."""
    keys = [stage.b + b"%d" % number for number in range(len(TIMEOUTS_S))]
    for key, timeout_s in zip(keys, TIMEOUTS_S, strict=True):
        outcome = send(key, int(timeout_s * 1000)).wait()
        expect(isinstance(outcome, TryAgain), f"A write that has never started is not refused: {outcome!r}")
    scheduler.run(5)
    stage.expect_values(dict.fromkeys(keys), "A refused write is applied")
    return stage.end()


def _hang_disk(stage, key):
    """Let a write to the node of a key wait for its sync, for a few seconds."""
    disk = stage.cluster.machines[stage.node_of(key)].disk
    disk.slow_s = 0.01  # the node then syncs in its thread, and keeps answering
    for _ in range(20):
        stage.db.put(key, b"0")
    disk.slow_s, disk.hangs_until = 0, scheduler.peek() + 4
    stage.db.write(key, b"1")
    scheduler.run(0.05)


def deadlines_pass_in_the_queue_of_a_hung_disk():
    stage, _ = _stage()
    _hang_disk(stage, stage.b)
    return _expect_refusals_in_time(
        stage, lambda key, ms: stage.db.send(Write(0, 0, 0, ms, rng.randbytes(16), 1, PUT, [key], [key]))
    )


def reads_pass_more_writes_for_a_hung_disk_than_a_connection_holds():
    cluster.DEFAULT_LIMITS = replace(DEFAULT_LIMITS, bytes_in_flight_max=256 * KIB)
    stage, _ = _stage()
    writers = [Sender() for _ in range(40)]  # each too small for the router's window of bulk writes
    _hang_disk(stage, stage.b)
    for writer in writers:
        writer.write(stage.b, bytes(10 * KIB))
        scheduler.run(0.002)
    scheduler.run(1.2)
    with network.without_slow_messages():
        [(seconds, is_error)] = _ask(stage, Read(0, 0, 0, None, [stage.b]), timeout_s=1)
    expect(seconds < 0.1 and not is_error, "A read waits behind the writes for a hung disk.")
    scheduler.run(5)
    return stage.end()


def reads_of_small_values_wait_for_slow_followers():
    cluster.DEFAULT_LIMITS = replace(DEFAULT_LIMITS, output_bytes_max=200 * KIB)
    stage = Stage(3)
    stage.db.put(stage.a, bytes(10 * KIB))
    primary = stage.node_of(stage.a)
    reader, gate = Sender(primary), stage.cluster.machines[primary].process._service._gate
    network.delays_s.update({(follower, primary): 0.1 for follower in stage.cluster.nodes})
    reads = [reader.send(Read(0, 0, 0, None, [stage.a], [stage.route_of(stage.a)])) for _ in range(60)]
    scheduler.run(0.08)
    held_bytes = gate._usual._bytes + gate._lagging._bytes
    expect(0 < held_bytes < 200 * KIB, f"A node holds {held_bytes} bytes of replies.")
    expect(all(read.succeeds for read in reads), "A read that has waited for room fails.")
    network.delays_s.clear()
    return stage.end()


def client_requests_more_than_it_may_leave_unread():
    cluster.DEFAULT_LIMITS = replace(DEFAULT_LIMITS, bytes_in_flight_max=1024 * KIB, output_bytes_max=1024 * KIB)
    stage, _ = _stage()
    stage.db.put(stage.a, bytes(30 * KIB))
    for _ in range(30):
        stage.db.get(stage.a)
    stage.faults.pause(stage.node_of(stage.a), 0.5)
    reads = [stage.db.read(stage.a) for _ in range(100)]
    scheduler.run(0.3)
    frames = stage.cluster.machines["router-1"].router._forwarder.in_flight
    due_bytes = 30 * KIB * sum(len(frame.row_slices) for frame in frames)
    expect(0 < due_bytes < 1024 * KIB, f"A router has requested {due_bytes} bytes for one client.")
    expect(all(read.succeeds for read in reads), "A read that has waited for a slot fails.")
    return stage.end()


def deadlines_pass_while_a_commit_waits_for_another_node():
    stage, _ = _stage()
    _hang_disk(stage, stage.c)
    return _expect_refusals_in_time(
        stage, lambda key, ms: stage.db.commit({key: put(b""), stage.c + key: put(b"")}, deadline_ms=ms, home=key)
    )

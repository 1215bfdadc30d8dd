"""With tiny budgets, each kind of waiting data passes through temporary files, and comes back unchanged."""

import os
import sys
from collections import Counter

from shardkv.base import spill
from shardkv.errors import Overloaded
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Write, route_of
from shardkv_node import process
from shardkv_node.replication import links, spilled_groups
from shardkv_node.replication.log import records
from shardkv_node.replication.log.chain import LoggedGroup
from tests.simulation.stage import Sender, Stage, put
from tests.simulation.story import FOREVER_S, expect
from tests.simulation.world import network
from tests.simulation.world.scheduler import note, peek, rng, run
from tests.simulation.world.tiny_limits import replace_constant

BUDGET_BYTES = 600_000
VALUE_BYTES = 160_000
"""One value fills a pool."""


class _TightStage(Stage):
    def __init__(self, replicas, **shape):
        spill._is_usable = os.path.isdir  # the directories of a story are in memory
        spill.FREE_BYTES_MIN = 0
        process.request_bytes = lambda memory_bytes, role: BUDGET_BYTES
        spilled_groups.followed_bytes = lambda memory_bytes: 0
        links.PIECE_BYTES = spilled_groups.KEPT_BYTES_MAX = 30_000
        replace_constant("COPIED_ROWS_BYTES_MAX", records.COPIED_ROWS_BYTES_MAX, 10_000)
        LoggedGroup.__hash__ = lambda group: group.serial  # `stable_hash` would keep it alive, with its file
        self._created = Counter()
        """The number of files, by the module that has asked for them."""
        self._count_files()
        super().__init__(replicas, memtable_bytes=1 << 22, **shape)

    def _count_files(self):
        initialize = spill.SpillFile.__init__

        def counted(file, *arguments):
            caller = sys._getframe(1)
            while caller.f_globals is vars(spill):
                caller = caller.f_back
            self._created[caller.f_globals["__name__"].rpartition(".")[2]] += 1
            initialize(file, *arguments)

        spill.SpillFile.__init__ = counted

    def descriptors_of(self, node):
        return [*self.cluster.machines[node].process._spill_space._sizes]

    def expect_files(self, *modules):
        note(f"FILES {dict(self._created)}")
        expect({*modules} <= {*self._created}, f"Not all of {modules} use files: {self._created}")

    def expect_unchanged(self, values):
        changed = [key for key, value in values.items() if self.db.get(key) != value]
        expect(not changed, f"Values have changed: {changed}")

    def end(self):
        machines = self.cluster.machines.values()
        servers = [program._server for each in machines if each.runs and (program := each.process or each.router)]
        expect(run(3, lambda: not any(each.memory.used_bytes for each in servers)), "A grant is left.")
        return super().end()


def _values(prefix, count):
    return {prefix + b"%d" % number: rng.randbytes(VALUE_BYTES // 2).hex().encode() for number in range(count)}


def groups_wait_in_files_through_crashes():
    s = _TightStage(3, segment_bytes=3 * VALUE_BYTES)
    acknowledged = {}
    for number in range(3):
        primary, follower, _ = s.story.replicas_of_first_shard()
        values = {}
        for prefix in (s.a, s.b, s.c):
            values |= _values(prefix + b"%d:" % number, 2)
        writes = {key: s.db.write(key, value) for key, value in values.items()}
        s.story.wait(lambda: s.descriptors_of(follower))  # noqa: B023
        run(rng.uniform(0, 0.03))
        victim = primary if number else follower
        spared = {key for key in values if s.node_of(key) != victim}
        rng.choice([s.faults.kill, s.faults.power_loss, s.faults.pause])(victim, 3)
        acknowledged |= {key: values[key] for key, write in writes.items() if write.succeeds}
        expect(spared <= acknowledged.keys(), "A write fails, although its shard has only lost a follower.")
        run(4)
        s.expect_unchanged(acknowledged)
        s.admin.wait_ready(timeout=30)
    s.expect_files("spilled_groups")
    expect(run(5, lambda: not any(map(s.descriptors_of, s.cluster.nodes))), "A temporary file is left.")
    return s.end()


def own_write_passes_the_files_of_a_stalled_node():
    s = _TightStage(3)
    primary, _, _ = s.story.replicas_of_first_shard()
    engine = s.cluster.machines[primary].process._replication.storage.engine
    accepts = engine.accepts
    engine.accepts = lambda retry, urgent: urgent and accepts(retry, urgent=True)
    values = _values(s.b, 2)
    expect(all(s.db.write(key, value).succeeds for key, value in values.items()), "A stalled follower stops writes.")
    run(1)
    expect(s.db.write(s.a, b"own").succeeds, "A stall holds back a committed write.")
    expect(len(s.descriptors_of(primary)) == len(values), "Large groups take memory that no budget counts.")
    s.expect_unchanged(values | {s.a: b"own"})
    engine.accepts = accepts
    return s.end()


def overdue_write_waits_in_a_file():
    s = _TightStage(3)
    primary, *followers = s.story.replicas_of_first_shard()
    [(key, value)] = _values(s.a, 1).items()
    for follower in followers:
        s.faults.pause(follower, 6)
    s.db.write(key, value)
    expect(run(5, lambda: s.descriptors_of(primary)), "Large groups take memory that no budget counts.")
    run(10)
    s.expect_unchanged({key: value})
    expect(not s.descriptors_of(primary), "A temporary file is left.")
    return s.end()


def writes_keep_their_room_after_their_sender_has_left():
    s = _TightStage(3)
    primary, *followers = s.story.replicas_of_first_shard()
    node = s.cluster.machines[primary].process
    shard = s.cluster.topology.shards[1]
    route = route_of(shard.id, shard.epoch)
    values = _values(s.a, 2)
    for is_commit, (key, value) in enumerate(values.items()):
        sender = Sender(primary)
        for follower in followers:
            s.faults.pause(follower, 0.5)
        if is_commit:
            sender.commit({key: put(value)}, route=route)
        else:
            sender.send(Write(0, 0, 0, None, None, 0, PUT, [key], [value], routes=[route]))
        run(0.2)
        sender.loop.call_soon(sender._channel.reconnect, "it gives up")
        run(0.2)
        expect(node._server.memory.used_bytes > VALUE_BYTES, "A write takes memory that no budget counts.")
        run(1)
    s.expect_unchanged(values)
    return s.end()


def file_of_a_new_primary_is_damaged():
    """Its log has a good copy of the group, which the other follower lacks."""
    s = _TightStage(3)
    primary, successor, other = s.story.replicas_of_first_shard()
    [(key, value)] = _values(s.a, 1).items()
    s.faults.cut_links([(primary, other)], FOREVER_S)
    s.db.write(key, value)
    chains = s.cluster.machines[successor].process._replication.storage.chains.values()
    s.story.wait(lambda: any(len(batch.group.record.rows) > VALUE_BYTES for each in chains for batch in each.pending))
    s.faults.kill(primary, FOREVER_S)
    s.cluster.machines[successor].disk.failed_at = peek()
    [descriptor] = s.descriptors_of(successor)
    os.pwrite(descriptor, b"damage", VALUE_BYTES // 2)
    run(10)
    expect(s.db.write(s.a, b"later").succeeds, "A damaged temporary file stops its shard.")
    s.expect_unchanged({key: value})
    return s.end()


def writes_wait_for_a_lock_in_files():
    s = _TightStage(1)
    values = _values(s.b, 6)
    s.pause_before_commit(4, {key: put(b"") for key in (s.a, *values)})
    writes = [s.db.write(key, value) for key, value in values.items()]
    run(1)
    hurried = s.db.send(Write(0, 0, 0, 2000, None, 0, PUT, [s.b + b"0"], [bytes(VALUE_BYTES)])).wait()
    expect(isinstance(hurried, Overloaded), f"A write that has only waited in a file ends in {hurried!r}.")
    expect(all(write.succeeds for write in writes), f"Writes fail: {[write.result for write in writes]}")
    s.expect_files("write_memory")
    s.expect_unchanged(values)
    return s.end()


def _stall_sending(pipe):
    """Hold back all but the start of a value. Returns the function that sends the rest."""
    held = bytearray()
    count = rng.randrange(VALUE_BYTES // 2, VALUE_BYTES)

    def write(data):
        if len(held) < count:
            pipe._send(data[: count - len(held)])
        held.extend(data)

    def resume():
        del pipe.write
        pipe.write(held[count:])

    pipe.write = write
    return resume


def _stall_reading(pipe):
    """Let the server see a full socket. Returns the function that ends that."""
    accepted = pipe.peer

    def resume():
        del accepted.get_write_buffer_size
        accepted.loop.call_soon(accepted.protocol.resume_writing)

    accepted.get_write_buffer_size = lambda: 1
    return resume


def slow_peers_wait_in_files():
    s = _TightStage(1)
    s.cluster.machines["router-1"].router._server.limit_memory(BUDGET_BYTES, spill.SpillSpace("."))
    stored, framed, texts = _values(s.a, 3), _values(s.b, 3), _values(s.c, 3)
    resumes, reads, writes, sockets = [], {}, [], []
    for key, value in stored.items():
        s.db.put(key, value)
        reader = Sender()
        resumes.append(_stall_reading(reader._channel._wire._transport))
        reads[key] = reader.read(key)
    for key, value in framed.items():
        writer = Sender()
        resumes.append(_stall_sending(writer._channel._wire._transport))
        writes.append(writer.write(key, value))
        run(0.5)
    for key, value in texts.items():
        sockets.append(socket := network.BlockingSocket(("router-1", 1), peek() + 1))
        resumes.append(_stall_sending(socket._pipe))
        socket.send(b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key, len(value), value))
        run(0.5)
    expect(s.db.write(s.a, bytes(VALUE_BYTES)).succeeds, "Slow peers keep the room of another call.")
    s.expect_unchanged(stored)
    s.faults.pause("router-1", 1)
    for resume in rng.sample(resumes, len(resumes)):
        resume()
    expect(all(write.succeeds for write in writes), f"Writes fail: {[write.result for write in writes]}")
    s.story.wait(lambda: all(socket.is_ready() for socket in sockets))
    expect(all(reads[key].wait().values == [stored[key]] for key in stored), "Values have changed for slow readers.")
    s.expect_files("frame_gate", "text_connection", "reply_queue")
    s.expect_unchanged(framed | texts)
    return s.end()

"""Writes that arrive again, late or in parts, also at another node. Each row of a write id takes effect once."""

from shardkv.errors import InvalidArgument
from shardkv.wire.frames import Write
from shardkv.wire.messages import Kind
from tests.simulation.stage import Sender
from tests.simulation.story import Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import Shape


class _Session:
    """A caller that chooses the numbers of its writes."""

    def __init__(self, sender):
        self._sender = sender
        self._id = scheduler.rng.randbytes(16)

    def write(self, number, kind, rows, *, again=False):
        """Returns the reply, or the error."""
        frame = Write(0, 0, 0, None, self._id, number, int(kind), [*rows], [*rows.values()], again=again)
        return self._sender.send(frame).wait()

    def count(self, key, *, again=False):
        return self.write(1, Kind.INCR, {key: b"1"}, again=again).sums[0]


def _quiet_shard():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    story.clients.stop()
    return story, Sender()


def writes_are_retried_after_a_move():
    """The record of a write id travels in one of three ways: in a table, in the dump of a memtable, or in the log."""
    story, db = _quiet_shard()
    [owner] = story.replicas_of_first_shard()
    [target] = {*story.cluster.nodes} - {owner}
    sessions = {key: _Session(db) for key in (b"table", b"memtable", b"log")}

    sessions[b"table"].count(b"table")
    story.admin.compact([owner])
    scheduler.run(1)
    sessions[b"memtable"].count(b"memtable")
    reached = []
    story.faults.ambush(["target.staged"], lambda name: (reached.append(name), story.faults.pause(name, 0.3)))
    job = story.admin.move_shard(1, target)
    story.wait(lambda: reached)
    sessions[b"log"].count(b"log")
    story.admin.wait_job(job.id, timeout=20)
    assert story.replicas_of_first_shard() == [target]

    for key, session in sessions.items():
        expect(db.get(key) == b"1", f"The move has lost the write in the {key.decode()}.")
        expect(session.count(key, again=True) == 1, f"The write in the {key.decode()} was applied twice.")
    return story


def write_arrives_twice():
    story, db = _quiet_shard()
    session = _Session(db)
    sums = [session.count(b"counter"), session.count(b"counter", again=True)]
    expect(sums == [1, 1], f"The increment was applied twice: {sums}.")
    return story


def write_arrives_in_parts():
    """The retry has all rows. Another caller has overwritten the one that arrived before."""
    story, db = _quiet_shard()
    session = _Session(db)
    session.write(1, Kind.PUT, {b"first": b"batch"})
    db.put(b"first", b"later")
    session.write(1, Kind.PUT, {b"first": b"batch", b"second": b"batch"}, again=True)
    expect(db.get(b"first") == b"later", "A row of the batch was applied twice.")
    expect(db.get(b"second") == b"batch", "A row of the batch was acknowledged, but never applied.")
    return story


def write_arrives_after_the_next_of_its_session():
    story, db = _quiet_shard()
    session = _Session(db)
    session.write(1, Kind.PUT, {b"key": b"first"})
    session.write(2, Kind.PUT, {b"other": b"second"})
    db.put(b"key", b"later")
    reply = session.write(1, Kind.PUT, {b"key": b"first"})
    expect(db.get(b"key") == b"later", "The late write was applied twice.")
    expect(isinstance(reply, InvalidArgument), f"The late write got {reply}.")
    return story

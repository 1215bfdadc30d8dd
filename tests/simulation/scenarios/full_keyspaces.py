"""What a keyspace that is full still does, and what it refuses for good (Z7 and Z10 of the node's `sizes` package)."""

from dataclasses import dataclass

from shardkv import Client, Table, WriteBatch, errors
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Write
from tests.simulation.stage import Stage, put
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng

NAME, MAX_BYTES = "full", 20_000


def _story(nodes=1, replicas=1, shards=2):
    story = Story(Shape(nodes=nodes, replicas=replicas, shards=1))
    story.clients.stop()
    story.admin.create_keyspace(NAME, shards=shards, max_bytes=MAX_BYTES)
    return story


def primary_of_a_full_keyspace_fails():
    """The router or the client sends the write again, to the next primary."""
    story, value = _story(nodes=3, replicas=3, shards=1), bytes(MAX_BYTES * 3 // 4)
    with Client(ROUTERS, keyspace=NAME, timeout=30) as db:
        db.put("first", value)
        for write in (
            lambda: db.put("second", value),
            lambda: db.transact(lambda tx: tx.put("second", value)),
            lambda: db.put_many({"second": value, "third": b""}),
        ):
            for _ in range(rng.choice([0, 30])):  # after a few calls, the client goes to the nodes itself
                db.get("first")
            story.faults.pause(story.cluster.topology.keyspaces[NAME].shards[0].node, 4)
            try:
                write()
                error = None
            except errors.ShardKVError as raised:
                error = raised
            expect(isinstance(error, errors.KeyspaceFull), f"A write gets {error!r} in place of KeyspaceFull.")
            scheduler.run(4)
            story.admin.wait_ready(timeout=30, ignore_full=True)
        expect(db.get("second") is None, "A refused write was applied.")
    return story


def late_copy_of_a_refused_write_finds_room():
    s = Stage()
    s.admin.set_size("default", MAX_BYTES)
    value, sessions = bytes(9000), [rng.randbytes(16), rng.randbytes(16)]

    def send_both(*, again):
        write = s.db.send(Write(0, 0, 0, None, sessions[0], 1, PUT, [s.a], [value], again=again)).wait()
        return write, s.db.commit({s.a: put(value), s.c: put(b"")}, session=sessions[1], again=again).wait()

    s.db.put(s.b, bytes(19_000))
    scheduler.run(1.5)
    expect(all(map(errors.is_final, send_both(again=True))), "The refusal of a retry is not final.")
    s.db.put(s.b, b"")
    send_both(again=False)
    s.expect_values({s.a: None, s.c: None}, "A write was applied after its refusal")
    s.admin.set_size("default", 0)
    return s.end()


def empty_values_with_a_ttl_need_room():
    """They are written like the leases of jobs: together with a condition on the version of another key."""
    story = _story()
    with Client(ROUTERS, keyspace=NAME, timeout=10) as db:
        version = db.put("{7}:cursor", "00")
        try:
            for step in range(30):
                batch = WriteBatch()
                batch.put("{7}:cursor", f"{step:02}")
                batch.put_many([f"{{7}}:seen:{rng.randbytes(16).hex()}" for _ in range(50)], [b""] * 50, ttl=3600)
                version = db.write(batch, if_versions={"{7}:cursor": version})
        except errors.KeyspaceFull:
            pass
        size = sum(len(key) + len(value) for key, value in db.scan())
    expect(size <= MAX_BYTES * 1.1, f"The keyspace has grown to {size} bytes.")
    story.admin.set_size(NAME, 0)
    return story


@dataclass
class _Event:
    id: int
    kind: str


@dataclass
class _NewEvent(_Event):
    source: str = ""


@dataclass
class _LenientEvent:
    """It reads the indexed field in another way, so it compares all records with the index once."""

    id: int
    kind: str = "unknown"


def table_shrinks_in_a_full_keyspace():
    """A new release adds its record type to the definition before it deletes anything."""
    story = _story()
    story.admin.set_size(NAME, 0)
    indexes = {"kind": "kind", "both": ("kind", "id")}
    with Client(ROUTERS, keyspace=NAME, timeout=10) as db:
        types = _Event, _NewEvent, _LenientEvent
        old, new, lenient = (db.table(Table("events", kind, key="id", indexes=indexes)) for kind in types)
        old.load(_Event(number, "click") for number in range(20))
        db.put("other", bytes(2 * MAX_BYTES))
        story.admin.set_size(NAME, MAX_BYTES)
        calls = {
            "add_index of a ready index": lambda: new.add_index("kind"),
            "add_index that only compares": lambda: lenient.add_index("kind"),
            "A query": lambda: new.index("kind").count("click"),
            "delete": lambda: new.delete(1),
            "drop_index": lambda: old.drop_index("both"),
            "drop": new.drop,
            "drop of a table that is gone": new.drop,
        }
        for name, call in calls.items():
            expect(not isinstance(error := attempt(call), errors.ShardKVError), f"{name} is refused: {error}")
        expect(isinstance(attempt(new.put, _NewEvent(1, "click")), errors.KeyspaceFull), "A record needs no room.")
    story.admin.set_size(NAME, 0)
    return story

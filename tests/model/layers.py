"""Random tables, queues, logs and plain keys, as a program writes and reads them. commands.py runs the tools on them.

The model of each is a dict of its items. A record or a plain value stands under its stored key, so that a range of keys
selects it. Jobs and entries stand under their ids, since no range may take a part of a queue or a log.
"""

import dataclasses
import itertools
import math
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import msgspec

from shardkv import Table, UniqueViolation, encode_key

TTL_STEP_S = 100_000
"""Expiries are multiples of this, so that they still compare equal after a while."""
TENANTS = ("ann", "bob", "=cy, jr")
TEXTS = ("", " ", "a", "'", "''", "'=1", "=1+1", "-1", "a;=b", "a\t@b", 'a,"b"', "a\r\nb", "null", "007", "é😀", "\\N")
ZONES = (UTC, timezone(timedelta(hours=5, minutes=30)), timezone(timedelta(hours=-8)))
KINDS = (
    (str, TEXTS),
    (int, (0, -1, 2**53 + 1)),
    (float, (0.0, 0.1, -2.5e-300, 1e22)),
    (bool, (False, True)),
    (Decimal, (Decimal("0"), Decimal("1.10"), Decimal("-123456789012345678.000001"))),
    (bytes, (b"", b"text", b"\xff\x00")),
    (date, (date(2027, 1, 31), date(1, 1, 1))),
    (datetime, (datetime(2027, 1, 31), datetime(2027, 3, 28, 2, 30, 0, 5))),
    (datetime, tuple(datetime(2027, 1, 31, 9, 0, 0, 123456, zone) for zone in ZONES)),
    (UUID, (UUID(int=0), UUID(int=2**127))),
    (list[str], ([], [""], ["=1", "a,b"])),
    (dict[str, int], ({}, {"a": 1})),
)
"""The types of fields, each with its values. The first is its default."""


def steps_of(ttl):
    return None if ttl == math.inf else round(ttl / TTL_STEP_S)


class Layer:
    has_parts = False
    """Whether a range of keys may take some of its items."""

    def keys(self, db):
        return [key for key, _ in db.scan(prefix=self.prefix)]

    def is_valid(self, items):
        return True

    def verify(self, db):
        """`read` has already failed for most damage."""


class PlainKeys(Layer):
    has_parts = True

    def __init__(self, prefix):
        self.prefix = prefix.encode()

    def write(self, db, items, random):
        key, steps = self.prefix + b"%d" % random.randrange(6), random.choice((None, 1, 2))
        items[key] = (random.choice((random.choice(TEXTS).encode(), random.randbytes(5))), steps)
        db.put(key, items[key][0], ttl=steps and steps * TTL_STEP_S)

    def read(self, db):
        return {key: (value, steps_of(ttl)) for key, value, ttl in db.scan(prefix=self.prefix, with_ttl=True)}


class RandomTable(Layer):
    """Its items are the JSON of each record, which shows zones and digits, and its TTL."""

    has_parts = True

    def __init__(self, name, random):
        self.name, self.prefix, self.has_tag = name, f"{name}:".encode(), random.random() < 0.3
        self.values = {"email": (None, *"abcdefghijkl"), "note": TEXTS}
        fields = [("tenant", str), ("id", int), ("email", str | None, None), ("note", str, "none")]
        for number, (kind, values) in enumerate(random.sample(KINDS, random.randint(1, 5))):
            if random.random() < 0.5:
                kind, values = kind | None, (None, *values)
            self.values[f"field{number}"] = values
            default = {"default_factory": kind} if isinstance(values[0], list | dict) else {"default": values[0]}
            fields.append((f"field{number}", kind, dataclasses.field(**default)))
        self.type = dataclasses.make_dataclass(name, fields)
        options = {"key": ("tenant", "id"), "unique": {"email": "email"}, "tag": self.has_tag}
        self.table = Table(name, self.type, **options)
        self.with_index = Table(name, self.type, indexes={"note": "note"}, **options)

    def prefix_of(self, tenant):
        return self.prefix + (f"{{{encode_key(tenant)}}}" if self.has_tag else encode_key(tenant)).encode()

    def key_of(self, record):
        return self.prefix_of(record.tenant) + encode_key(record.id).encode()

    def exists(self, db):
        return db.exists(self.prefix + b"!definition")

    def record(self, item):
        return msgspec.json.decode(item[0], type=self.type)

    def holders(self, items):
        """Return the unique values with the keys of their records."""
        return [(email, key) for key, item in items.items() if (email := self.record(item).email)]

    def is_valid(self, items):
        return len(dict(self.holders(items))) == len(self.holders(items))

    def write(self, db, items, random):
        fields = {name: random.choice(values) for name, values in self.values.items()}
        record = self.type(random.choice(TENANTS), random.randrange(3), **fields)
        key, steps, what = self.key_of(record), random.choice((None, None, 1, 2)), random.random()
        if what < 0.1 and items:
            db.table(self.with_index).add_index("note") if what < 0.07 else db.table(self.table).drop_index("note")
        elif what < 0.3 and items:
            record = self.record(items.pop(random.choice(sorted(items))))
            assert db.table(self.table).delete(record.tenant, record.id)
        else:
            item = {key: (msgspec.json.encode(record), steps)}
            try:
                db.table(self.table).put(record, ttl=steps and steps * TTL_STEP_S)
            except UniqueViolation:
                assert not self.is_valid(items | item)
            else:
                items |= item

    def read(self, db):
        rows = [row for row in db.scan(prefix=self.prefix, with_ttl=True) if not row[0].startswith(self.prefix + b"!")]
        records = db.table(self.table).scan() if self.exists(db) else (self.record(row[1:]) for row in rows)
        pairs = zip(rows, records, strict=True)
        complete = dataclasses.replace  # msgspec omits the defaults that a decoded dataclass leaves to its class
        return {key: (msgspec.json.encode(complete(record)), steps_of(ttl)) for (key, _, ttl), record in pairs}

    def verify(self, db):
        if self.exists(db):
            assert db.table(self.table).verify().problems == []


class RandomQueue(Layer):
    def __init__(self, name):
        self.name, self.prefix, self._numbers = name, f"queue:{{{name}}}:".encode(), itertools.count()

    def write(self, db, items, random):
        queue, number = db.queue(self.name, max_attempts=1), next(self._numbers)
        if random.random() < 0.3 and (job := queue.take()):
            _, payload, unique = items.pop(job.id)
            if random.random() < 0.5:
                job.finish()
            else:
                job.fail("failed")
                items[job.id] = ("dead", payload, unique)
        else:
            payload = b"%d" % number * random.choice((1, 1, 20_000))  # a large one has a key of its own
            state, unique = random.choice(("ready", "ready", "delayed")), random.choice((None, f"key {number}"))
            id = queue.put(payload, delay=TTL_STEP_S * (state == "delayed"), unique=unique)
            items[id] = (state, payload, unique)

    def read(self, db):
        jobs = [job for state in ("ready", "delayed", "dead") for job in db.queue(self.name).jobs(state, limit=1000)]
        assert len({job.id for job in jobs}) == len(jobs)
        return {job.id: (job.state, db.queue(self.name).find(job.id).payload, job.unique) for job in jobs}

    def verify(self, db):
        for id, (state, _, unique) in self.read(db).items():
            if unique and state != "dead":
                assert db.queue(self.name).id_of(unique) == id


class RandomLog(Layer):
    def __init__(self, name):
        self.name, self.prefix = name, f"log.1:{{{name}}}:".encode()

    def write(self, db, items, random):
        log = db.log(self.name)
        if random.random() < 0.2 and items:
            log.trim(last := random.choice(sorted(items)))
            for position in [each for each in items if each <= last]:
                del items[position]
        else:
            position = log.append(value := random.randbytes(4))
            assert all(each < position for each in items)
            items[position] = value

    def read(self, db):
        return {entry.position: entry.value for entry in db.log(self.name).read(limit=1000)}


def random_layers(random):
    """Some names start with others, and the plain keys only look like those of a layer."""
    tables = [RandomTable("t", random), RandomTable("t2", random)]
    return [*tables, RandomQueue("q"), RandomLog("l"), PlainKeys("t3:"), PlainKeys("queue:plain:")]

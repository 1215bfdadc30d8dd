"""The progress of a Celery chord: which tasks of its header have returned, and whether its body was sent.

Stored format 2, under PREFIX{GROUP}: in one shard:

    part:TASK:INDEX   the outcome of one task, encoded by the result backend
    returned          the number of parts
    size              the number of tasks in the header; absent or 0 until the last of them is about to be sent
    added             the number of tasks that were added later
    header            the header's results, only if it has nested groups
    sending           the lock of the worker that sends the body
    sent              present once the body was sent
    renewed           present while the keys above need no new TTL
    piece:...         the pieces of a part or header that is larger than a value; see `result_values.py`

Format 1 lacks the last two. Workers of both formats can share a chord that has no pieces.

Invariants: a task that runs twice counts once, so the body never starts early. No key expires within the chord's TTL
after a task has returned.
"""

from collections.abc import Callable
from contextlib import suppress
from urllib.parse import quote

from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.result_values import TOO_LARGE, ResultValues
from shardkv.errors import LockLost
from shardkv.transactions.blocking import Transaction

SENDING_TTL_S = 10.0
"""If the worker that sends the body dies, another may send it after this long."""
COUNTERS = ("returned", "size", "added")
KEY_LIFE = 2.0
RENEW_AFTER = 0.5
"""KEY_LIFE and this are in TTLs of the chord. If each task renewed all parts, the cost would be quadratic."""


class ChordProgress:
    """The keys of one chord. They stay as long as one of its tasks returns every `ttl` seconds."""

    def __init__(self, db: Client[bytes], prefix: str, group_id: str, ttl: float | None) -> None:
        self._db = db
        self._prefix = f"{prefix}{{{quote(str(group_id))}}}:"
        self._values = ResultValues(db, self._prefix)
        self._ttl = ttl
        self._key_ttl = None if ttl is None else ttl * KEY_LIFE

    def start(self, header: bytes | str | None) -> None:
        """Prepare for the header's tasks. A frozen signature may be applied again, with the same id."""
        if self._db.exists(self._key("sent")):
            self._db.delete_range(prefix=self._prefix)
        self._mark_renewed()
        if header is not None:
            self._values.put(self._key("header"), header, self._key_ttl)

    def set_size(self, size: int) -> None:
        self._db.put(self._key("size"), str(size), ttl=self._key_ttl)

    def add_task(self) -> None:
        self._db.incr(self._key("added"), ttl=self._key_ttl)

    def record(self, task_id: str, index: int | None, outcome: bytes | str) -> None:
        """Store the outcome of a task, unless it has one."""
        part_key = self._key(f"part:{task_id}:{index}")
        try:
            found = self._db.transact(self._record_once, part_key, outcome)
        except TOO_LARGE as refusal:
            upload = self._values.upload(part_key, outcome, self._key_ttl, refusal)
            found = self._db.transact(self._record_once, part_key, upload.stored)
            if found & {part_key, self._key("sent")}:
                self._db.delete_many(upload.versions)
        if not found & {self._key("renewed"), self._key("sent")}:
            self._renew()

    def _record_once(self, tx: Transaction[bytes], part_key: bytes, stored: bytes | str) -> set[bytes]:
        """Return which of the part, `sent` and `renewed` existed before."""
        values = tx.get_many([part_key, self._key("sent"), self._key("renewed")])
        found = {key for key, value in values.items() if value is not None}
        if not found & {part_key, self._key("sent")}:
            tx.put(part_key, stored, ttl=self._key_ttl)
            # `add` reads nothing, so the tasks of a chord never conflict. Adding 0 renews the TTL.
            for name in COUNTERS:
                tx.add(self._key(name), 1 if name == "returned" else 0, ttl=self._key_ttl)
        return found

    def _renew(self) -> None:
        if self._key_ttl is None:
            return
        parts = [key for key, _ in self._parts()]  # in their order, which is that of their versions
        pieces = self._db.scan(prefix=self._values.prefix, keys_only=True)
        for key in [*parts, self._key("header"), *pieces]:
            self._db.expire(key, self._key_ttl)
        self._mark_renewed()

    def _mark_renewed(self) -> None:
        if self._ttl is not None:
            self._db.put(self._key("renewed"), "", ttl=self._ttl * RENEW_AFTER)

    def send_if_complete(self, send: Callable[[int], None]) -> None:
        """Call `send` with the number of tasks, if all have returned and no worker has sent the body.

        The chord is marked only afterwards: if this worker dies in between, its task runs again and sends the body.
        """
        counters = self._db.transact(lambda tx: tx.get_many(map(self._key, COUNTERS)))
        returned, size, added = (int(counters[self._key(name)] or 0) for name in COUNTERS)
        if size == 0 or returned < size + added:
            return
        with suppress(LockLost), self._db.lock(self._key("sending"), ttl=SENDING_TTL_S, auto_extend=True):
            if self._db.exists(self._key("sent")):
                return
            send(size + added)
            self._db.put(self._key("sent"), "", ttl=self._ttl)
            self._db.delete_range(prefix=self._key("part:"))
            self._db.delete_range(prefix=self._values.prefix)
            self._db.delete_many(map(self._key, (*COUNTERS, "header", "renewed")))

    def header(self) -> bytes | None:
        return self._values.get(self._key("header"))

    def outcomes(self) -> list[bytes]:
        """Return the outcomes in the order in which their tasks returned."""
        outcomes = (self._values.expand(key, stored) for key, stored in self._parts())
        return [outcome for outcome in outcomes if outcome is not None]

    def _parts(self) -> list[tuple[bytes, bytes]]:
        rows = self._db.scan(prefix=self._key("part:"), with_version=True)
        return [(key, stored) for key, stored, _ in sorted(rows, key=lambda row: row[2])]

    def _key(self, name: str) -> bytes:
        return f"{self._prefix}{name}".encode()

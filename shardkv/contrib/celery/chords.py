"""The progress of a Celery chord: which tasks of its header have returned, and whether its body was sent.

Stored format 1, under PREFIX{GROUP}: in one shard:

    part:TASK:INDEX   the outcome of one task, encoded by the result backend
    returned          the number of parts
    size              the number of tasks in the header; absent or 0 until the last of them is about to be sent
    added             the number of tasks that were added later
    header            the header's results, only if it has nested groups
    sending           the lock of the worker that sends the body
    sent              present once the body was sent

Invariant: a task that runs twice counts once, so the body never starts early.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from urllib.parse import quote

from shardkv.client.blocking.client import Client
from shardkv.errors import LockLost
from shardkv.transactions.blocking import Transaction

SENDING_TTL_S = 10.0
"""If the worker that sends the body dies, another may send it after this long."""
COUNTERS = ("returned", "size", "added")


class ChordProgress:
    """The keys of one chord. They expire `ttl` seconds after they were written; the counters after the last part."""

    def __init__(self, db: Client[bytes], prefix: str, group_id: str, ttl: float | None) -> None:
        self._db = db
        self._prefix = f"{prefix}{{{quote(str(group_id))}}}:"
        self._ttl = ttl

    def start(self, header: bytes | str | None) -> None:
        """Prepare for the header's tasks. A frozen signature may be applied again, with the same id."""
        if self._db.exists(self._key("sent")):
            self._db.delete_range(prefix=self._prefix)
        if header is not None:
            self._db.put(self._key("header"), header, ttl=self._ttl)

    def set_size(self, size: int) -> None:
        self._db.put(self._key("size"), str(size), ttl=self._ttl)

    def add_task(self) -> None:
        self._db.incr(self._key("added"), ttl=self._ttl)

    def record(self, task_id: str, index: int | None, outcome: bytes | str) -> None:
        """Store the outcome of a task, unless it has one."""
        part_key = self._key(f"part:{task_id}:{index}")

        def record_once(tx: Transaction[bytes]) -> None:
            if any(value is not None for value in tx.get_many([part_key, self._key("sent")]).values()):
                return
            tx.put(part_key, outcome, ttl=self._ttl)
            # `add` reads nothing, so the tasks of a chord never conflict. Adding 0 renews the TTL.
            for name in COUNTERS:
                tx.add(self._key(name), 1 if name == "returned" else 0, ttl=self._ttl)

        self._db.transact(record_once)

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
            self._db.delete_many(map(self._key, (*COUNTERS, "header")))

    def header(self) -> bytes | None:
        return self._db.get(self._key("header"))

    def outcomes(self) -> list[bytes]:
        """Return the outcomes in the order in which their tasks returned."""
        rows = self._db.scan(prefix=self._key("part:"), with_version=True)
        return [outcome for _, outcome, _ in sorted(rows, key=lambda row: row[2])]

    def _key(self, name: str) -> str:
        return self._prefix + name

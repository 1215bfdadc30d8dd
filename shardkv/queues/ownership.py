"""`QueueOwner`: the keys that a queue owns, and their check after a tool has written them."""

import re
from collections.abc import Collection
from itertools import batched
from typing import Self

from shardkv.errors import InvalidArgument
from shardkv.layers.blocking import RawStore
from shardkv.layers.owners import KeyOwner, OnRepairing, listed, starting_with
from shardkv.queues.format import ALL_QUEUES, QueueKeys, decode_job, queue_of
from shardkv.wire.spans import Span

_PREFIX = re.escape(ALL_QUEUES) + rb"[\w.~@/%-]++\}:"
_OF_JOBS = b"dead:", b"lease:", b"payload:", b"run:", b"wait:"
"""A queue exists while it has a key of these kinds."""
_KINDS = *_OF_JOBS, b"period:", b"unique:"
STEP_JOBS = 1000


class QueueOwner(KeyOwner):
    KIND = "queue"
    SPACE = starting_with(ALL_QUEUES)
    PREFIX = SAME_OWNER = re.compile(_PREFIX)
    KEY = re.compile(rb"%s(?=%s)" % (_PREFIX, b"|".join(_KINDS)))
    HOW_TO_DELETE = "To delete some jobs, see `shardkv queue --help`."

    def __init__(self, name: str) -> None:
        self._keys = keys = QueueKeys(name)
        super().__init__(name, keys.prefix, [starting_with(keys.prefix + kind) for kind in _KINDS])

    @classmethod
    def _with_prefix(cls, prefix: bytes) -> Self | None:
        name = queue_of(prefix + _OF_JOBS[0])[0]
        return None if name is None else cls(name)

    @classmethod
    def existing(cls, db: RawStore, prefixes: Collection[bytes]) -> list[Self]:
        ranges = [starting_with(prefix + kind) for prefix in prefixes for kind in _OF_JOBS]
        found = db.scan_many(ranges, limit=1, keys_only=True)
        with_jobs = (prefix for prefix in prefixes if any(found[starting_with(prefix + kind)] for kind in _OF_JOBS))
        return [*filter(None, map(cls._with_prefix, with_jobs))]

    @classmethod
    def at_risk(cls, db: RawStore | None, prefix: bytes, span: Span) -> KeyOwner | None:
        return cls._with_prefix(prefix)

    def repair(self, db: RawStore, span: Span, on_progress: OnRepairing) -> None:
        keys, done = self._keys, 0
        wake_workers(db, keys)
        problems = []
        for state in keys.waiting, keys.running, keys.dead:
            for rows in batched(db.scan(prefix=state), STEP_JOBS, strict=False):
                jobs = [job for job in (decode_job(key, value, 0) for key, value in rows) if job.header.is_separate]
                spans = [starting_with(keys.payloads + job.id) for job in jobs]
                payloads = db.scan_many(spans, limit=1, keys_only=True)
                problems += [
                    f"The job {job.id.decode(errors='replace')} of {self} lacks its payload."
                    for job, own in zip(jobs, spans, strict=True)
                    if not payloads[own] and db.get(job.key) is not None  # else it has finished
                ]
                on_progress(self, done := done + len(rows))
        if problems:
            hint = "Cancel those jobs, or delete the queue and put back all of its keys."
            raise InvalidArgument(listed(problems, len(problems)), detail={"queue": self.name}, hint=hint)


def wake_workers(db: RawStore, keys: QueueKeys) -> None:
    """Idle workers watch only the waiting jobs, and look for ended leases after a delete there.

    A watch also reports the delete of a key that does not exist, so this works with the workers of every release.
    """
    db.delete(keys.waiting)

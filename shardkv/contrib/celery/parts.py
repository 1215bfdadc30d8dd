"""Messages that are too large for one value. A reference to their parts stands in their place: see `envelopes.py`.

Stored format 1. QUEUE is percent-encoded as in the keys of the queue, so that both are in one shard.

    celery-parts:{QUEUE}:ID:NUMBER   a part of a task's message; NUMBER has 8 hex digits and starts at 0
    celery-parts:{QUEUE}:ID:upload   empty, with a TTL: the publisher is still at work
    celery-parts:{}:ID:NUMBER        a part of a message for mailboxes and topics, with a TTL

The job of such a task has ID as its unique key. The commit that puts it also deletes `upload`, and requires that key.
`upload` is never created twice. So once it is absent, and after that the job is absent too, no job can need the parts.
A dead letter keeps its unique key, and so its parts, because no other put has that ID.

Invariant: the parts of a task are deleted only on that proof. They have no TTL, since a task may wait for any time.
"""

import secrets
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import quote

from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.envelopes import MARK_BYTES, PartsReference, encode_reference, marked
from shardkv.errors import DeadlineExceeded, ValueTooLarge
from shardkv.limits import DEFAULT_LIMITS

WHOLE_BYTES_MAX = DEFAULT_LIMITS.value_bytes_max - MARK_BYTES - 64
"""A message of up to this size is one value, also with the header of a topic."""
PART_BYTES = 4 << 20
UPLOAD_TTL_S = 600.0
"""Renewed with each part. If a publisher dies, its parts can be deleted after this long."""
SAMPLE_KEYS = 8
"""Each put checks whether the messages of this many parts are still needed."""


class MessageParts:
    """The parts of the large messages of one task queue, by its stored name. With "": those of mailboxes and topics."""

    def __init__(self, db: Client[bytes], queue: str, part_bytes: int = PART_BYTES) -> None:
        self._db = db
        self._part_bytes = part_bytes
        self._queue = queue
        self._prefix = f"celery-parts:{{{quote(queue, safe='@/')}}}:"

    def put_job(self, payload: bytes, *, is_marked: bool, delay: float, priority: int) -> None:
        """Store the parts of a task's message, and then its job."""
        reference = self._new_reference(payload)
        self._sweep_sample(reference.id)  # the queue may have no worker that sweeps
        upload = self._upload_key(reference.id)
        self._db.put(upload, b"", ttl=UPLOAD_TTL_S)
        for number in range(reference.count):
            self._put_part(reference, number, payload, ttl=None)
            self._db.expire(upload, UPLOAD_TTL_S)
        stub = encode_reference(reference)

        def commit(tx: Any) -> None:
            if tx.get(upload) is None:
                raise DeadlineExceeded(
                    f"Storing a message of {len(payload):,} bytes has stalled for {UPLOAD_TTL_S:g} seconds.",
                    hint="The task was not queued. Send it again.",
                )
            tx.delete(upload)
            queue = tx.queue(self._queue)
            queue.put_unique(marked(stub) if is_marked else stub, unique=reference.id, delay=delay, priority=priority)

        self._db.transact(commit)

    def put_expiring(self, payload: bytes, ttl: float) -> bytes:
        """Store the parts of a message for a mailbox or topic, and return its reference."""
        reference = self._new_reference(payload)
        for number in range(reference.count):
            self._put_part(reference, number, payload, ttl=ttl + UPLOAD_TTL_S)
        return encode_reference(reference)

    def _put_part(self, reference: PartsReference, number: int, payload: bytes, ttl: float | None) -> None:
        start = number * self._part_bytes
        self._db.put(self._part_key(reference.id, number), payload[start : start + self._part_bytes], ttl=ttl)

    def read(self, reference: PartsReference) -> bytes | None:
        """Return the message, or None if a part is missing."""
        parts = []
        for number in range(reference.count):
            part = self._db.get(self._part_key(reference.id, number))
            if part is None:
                return None
            parts.append(part)
        return b"".join(parts)

    def delete_if_unused(self, id: str) -> None:
        """Delete the parts of a task's message, unless its publisher is at work or its job exists."""
        if not self._db.exists(self._upload_key(id)) and self._db.queue(self._queue).id_of(id) is None:
            self._db.delete_range(prefix=f"{self._prefix}{id}:")

    def sweep(self) -> None:
        """Delete the parts that a dead publisher or worker has left, and those of cancelled and purged jobs."""
        self._sweep_keys(self._db.scan(prefix=self._prefix, keys_only=True))

    def _sweep_sample(self, random_id: str) -> None:
        """Like `sweep`, but only for the few keys after a random place, so its cost does not grow with the queue."""
        place = self._prefix + random_id
        keys = list(self._db.scan(start=place, prefix=self._prefix, limit=SAMPLE_KEYS, keys_only=True))
        if len(keys) < SAMPLE_KEYS:
            keys += self._db.scan(stop=place, prefix=self._prefix, limit=SAMPLE_KEYS - len(keys), keys_only=True)
        self._sweep_keys(keys)

    def _sweep_keys(self, keys: Iterable[bytes]) -> None:
        for id in {key[len(self._prefix) :].partition(b":")[0] for key in keys}:
            if id.isalnum():
                self.delete_if_unused(id.decode())

    def _part_key(self, id: str, number: int) -> str:
        return f"{self._prefix}{id}:{number:08x}"

    def _upload_key(self, id: str) -> str:
        return f"{self._prefix}{id}:upload"

    def _new_reference(self, payload: bytes) -> PartsReference:
        return PartsReference(id=secrets.token_hex(16), count=-(-len(payload) // self._part_bytes))


def store_in_any_size(payload: bytes, store: Callable[[int | None], object]) -> None:
    """Call `store` with the size of a part, or with None for a whole message.

    A cluster may have a lower limit for values than the default. Only its refusal tells that.
    """
    try:
        store(PART_BYTES if len(payload) > WHOLE_BYTES_MAX else None)
    except ValueTooLarge as refusal:
        store(min(PART_BYTES, refusal.detail.get("limit", PART_BYTES)))

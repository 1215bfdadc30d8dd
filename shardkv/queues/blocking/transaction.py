"""Generated from queues/aio/transaction.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic

from shardkv.layers.blocking import RawTransaction
from shardkv.queues import job_changes
from shardkv.queues.blocking.job import QueueJob, require_job_of
from shardkv.queues.blocking.store import has_unique_job, new_jobs
from shardkv.queues.format import QueueKeys
from shardkv.queues.job_changes import JobChange
from shardkv.queues.reports import Payload
from shardkv.units import Ttl
from shardkv.value_codec import Codec, CodecName, to_codec


class TransactionQueue(Generic[Payload]):
    """A queue inside a transaction. Its changes are applied if the transaction commits."""

    def __init__(self, tx: RawTransaction, name: str, *, codec: CodecName | Codec[Any] | None) -> None:
        self._keys = QueueKeys(name)
        self.name = name
        self._tx = tx
        self._codec = to_codec(codec)

    def put(self, payload: Payload, *, delay: Ttl = 0, priority: int = 0) -> str:
        """Buffer a new job, and return its id. The options are those of the client's queue; `delay` starts now."""
        return self.put_many([payload], delay=delay, priority=priority)[0]

    def put_many(self, payloads: Iterable[Payload], *, delay: Ttl = 0, priority: int = 0) -> list[str]:
        """Buffer a job for each payload, and return their ids."""
        return self._buffer(new_jobs(self._keys, payloads, self._codec, delay=delay, priority=priority))

    def put_unique(self, payload: Payload, *, unique: str, delay: Ttl = 0, priority: int = 0) -> str:
        """Like `put`, but if a job with the key `unique` exists, return its id and add none. Unlike `put`, it reads."""
        last_id = self._tx.get(self._keys.unique_key(unique))
        changes = new_jobs(self._keys, [payload], self._codec, delay=delay, priority=priority, unique=unique)
        if last_id is not None and has_unique_job(self._tx, self._keys, last_id):
            return last_id.decode()
        return self._buffer(changes)[0]

    def _buffer(self, changes: dict[str, JobChange]) -> list[str]:
        self._tx.put_many(dict(put for change in changes.values() for put in change.puts))
        return list(changes)

    def finish(self, job: QueueJob[Any]) -> None:
        """Finish a job with the commit. Of all transactions that finish one job, at most one commits.

        Raises LeaseLost if the job has gone back to its queue, or is finished. Let that error end the transaction.
        """
        require_job_of(self._tx._store, self._keys, job)
        if self._tx.get(job._stored.key) is None:
            raise job._not_held()
        self._tx.delete(*job_changes.remove(self._keys, job._stored).deletes)
        job._is_in_transaction = True

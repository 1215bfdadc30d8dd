"""Generated from queues/aio/transaction.py by `python -m tests.make_client`: change that file."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Never

from shardkv.base.units import Ttl
from shardkv.errors import InvalidArgument
from shardkv.layers.blocking import RawTransaction
from shardkv.public import public
from shardkv.queues import job_changes
from shardkv.queues.arguments import UniqueWhile, check_unique_while, to_id
from shardkv.queues.blocking.commit_order import JobCommitOrder
from shardkv.queues.blocking.job import QueueJob, require_job_of
from shardkv.queues.blocking.lookups import QueueLookups
from shardkv.queues.blocking.store import QueueStore, new_jobs
from shardkv.queues.blocking.unique import holder_for_put, id_of
from shardkv.queues.format import QueueKeys, StoredJob
from shardkv.queues.job_changes import JobChange
from shardkv.value_codec import Codec, CodecName, to_codec


class _OwnJobs(dict[tuple[str, str], list[bytes]]):
    """By queue and id: the keys of the jobs that an attempt has put or rewritten. Empty once it has cancelled one."""


@public("shardkv")
class TransactionQueue[Payload = Any]:
    """A queue inside a transaction. Its changes are applied if the transaction commits.

    With asyncio, `finish`, `cancel` and `put_unique` must be awaited, but `put` and `put_many` must not.
    """

    def __init__(self, tx: RawTransaction, name: str, *, codec: CodecName | Codec[Any] | None) -> None:
        self._keys = QueueKeys(name)
        self.name = name
        self._tx = tx
        self._codec = to_codec(codec)
        self._outside = QueueStore(tx._store, self._keys)
        self._own_jobs = tx._layers.state(_OwnJobs)

    def put(self, payload: Payload, *, delay: Ttl = 0, priority: int = 0, **refused: Never) -> str:
        """Buffer a new job, and return its id. The options are those of the client's queue; `delay` starts now.

        It takes no other options. For `unique`, call `put_unique`.
        """
        if refused:
            hint = " In a transaction, call put_unique." if refused.keys() & {"unique", "unique_while"} else ""
            raise TypeError(f"put() got an unexpected keyword argument {min(refused)!r}.{hint}")
        return self.put_many([payload], delay=delay, priority=priority)[0]

    def put_many(self, payloads: Iterable[Payload], *, delay: Ttl = 0, priority: int = 0) -> list[str]:
        """Buffer a job for each payload, and return their ids."""
        return self._buffer(self._tx, new_jobs(self._outside, payloads, self._codec, delay=delay, priority=priority))

    def put_unique(
        self, payload: Payload, *, unique: str, delay: Ttl = 0, priority: int = 0, unique_while: UniqueWhile = "exists"
    ) -> str:
        """Like `put`, but if a job with the key `unique` waits or runs, return its id and add none. It reads."""
        check_unique_while(unique_while, unique)
        key = self._keys.unique_key(unique, unique_while)
        create = partial(
            new_jobs,
            self._outside,
            [payload],
            self._codec,
            delay=delay,
            priority=priority,
            unique=unique,
            unique_while=unique_while,
        )
        return self._tx._in_turn(self._put_unique, key, unique_while, create)

    def _put_unique(
        self, tx: RawTransaction, key: bytes, scope: UniqueWhile, create: Callable[[], dict[str, JobChange]]
    ) -> str:
        row = tx.get(key)
        holder = holder_for_put(tx, self._keys, row, scope)
        letter = self._dead_letter(tx, row) if row and not holder and scope == "exists" else None
        changes = create()  # after the reads, so that its time is later than that of every commit that it has seen
        if letter is not None:
            tx.put_many(dict(job_changes.give_up_key(letter).puts))
            self._own_jobs[self.name, letter.id.decode()] = [letter.key, self._keys.payloads + letter.id]
        return holder or self._buffer(tx, changes)[0]

    def _dead_letter(self, tx: RawTransaction, id: bytes) -> StoredJob | None:
        value = tx.get(key := self._keys.dead + id)
        return None if value is None else self._keys.read(key, value, 0)

    def _buffer(self, tx: RawTransaction, changes: dict[str, JobChange]) -> list[str]:
        with tx._step_lock:
            tx.put_many(dict(put for change in changes.values() for put in change.puts))
            tx._layers.state(JobCommitOrder).note(tx, self._keys, changes)
        for id, change in changes.items():
            self._own_jobs[self.name, id] = [key for key, _ in change.puts]
        return list(changes)

    def cancel(self, id: str | None = None, *, unique: str | None = None) -> bool:
        """Delete the job with this id or unique key with the commit, unless it is running. Returns whether it will.

        It costs as much as `find` of the client's queue. If a worker takes the job first, that is a conflict.
        """
        if (id is None) == (unique is None):
            raise InvalidArgument("cancel needs either the id of a job or `unique`.")
        return self._tx._in_turn(self._cancel, id, unique)

    def _cancel(self, tx: RawTransaction, id: str | None, unique: str | None) -> bool:
        wanted = to_id(id) if id is not None else id_of(tx, self._keys, unique or "")
        if wanted is None:
            return False
        keys = self._own_jobs.get((self.name, wanted.decode()))
        if keys is None:
            # The search is not part of the transaction, or every other change of the queue would be a conflict.
            found = QueueLookups(self._outside).find(wanted)
            if found is None or found[1] == "running":
                return False
            change = job_changes.cancel(self._keys, found[0])
            tx._layers.required_versions.update(change.versions)
            keys = [*change.deletes]
        if keys:
            tx.delete(*keys)
        self._own_jobs[self.name, wanted.decode()] = []
        return bool(keys)

    def finish(self, job: QueueJob[Any]) -> None:
        """Finish a job with the commit. Of all transactions that finish one job, at most one commits.

        Raises LeaseLost if the job has gone back to its queue, or is finished. Let that error end the transaction.
        """
        require_job_of(self._tx._store, self._keys, job)
        self._tx._in_turn(self._finish, job)

    def _finish(self, tx: RawTransaction, job: QueueJob[Any]) -> None:
        if tx.get(job._stored.key) is None:
            raise job._not_held()
        tx.delete(*job_changes.remove(self._keys, job._stored).deletes)
        job._is_in_transaction = True

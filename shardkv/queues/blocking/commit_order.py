"""Generated from queues/aio/commit_order.py by `python -m tests.make_client`: change that file."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.queues import job_changes
from shardkv.queues.blocking.store import wall_us
from shardkv.queues.format import TIME_LENGTH, QueueKeys
from shardkv.queues.job_changes import JobChange
from shardkv.wire.spans import next_prefix

FRESH_US = 1000
"""A job that is committed this soon after its put, without a read in between, costs no request."""
LOOKUP_TIMEOUT_S = 0.25
"""Short, because the lookup waits for the locks of other producers. Without an answer, the jobs are dated again."""


@dataclass(slots=True)
class _RankedJobs:
    """The ready jobs of an attempt in one queue, with one priority."""

    keys: QueueKeys
    first_put_us: int
    reads_before: int
    """The attempt's `_read_count` at its first put."""
    rows: list[tuple[bytes, bytes]] = field(default_factory=list)


class JobCommitOrder:
    """The jobs that one attempt puts."""

    def __init__(self) -> None:
        self._by_rank: dict[bytes, _RankedJobs] = {}

    def note(self, tx: RawTransaction, keys: QueueKeys, changes: Mapping[str, JobChange]) -> None:
        """Note the jobs of one put, by id. They have the same priority and delay."""
        rows = [change.puts[0] for change in changes.values()]
        if not rows or not rows[0][0].startswith(keys.ready):
            return
        if not self._by_rank:
            tx._layers.preparations.append(self._date_misplaced_jobs)
        if (rank := keys.rank_prefix(rows[0][0])) not in self._by_rank:
            self._by_rank[rank] = _RankedJobs(keys, int(next(iter(changes))[:TIME_LENGTH], 16), tx._read_count)
        self._by_rank[rank].rows += rows

    def _date_misplaced_jobs(self, tx: RawTransaction) -> None:
        misplaced, slow = [], {}
        for rank, jobs in self._by_rank.items():
            if jobs.rows != sorted(jobs.rows):
                misplaced.append(jobs)
            elif not _are_fresh(tx, jobs):
                slow[rank] = jobs
        if slow:
            misplaced += _overtaken(tx._store, slow)
        for jobs in misplaced:
            for now_us, (key, value) in enumerate(jobs.rows, wall_us()):
                if tx._withdraw(key):  # unless the attempt has cancelled it
                    tx.put_many(dict(job_changes.dated(jobs.keys, key, value, now_us)))


def _are_fresh(tx: RawTransaction, jobs: _RankedJobs) -> bool:
    is_fresh = tx._read_count == jobs.reads_before and wall_us() - jobs.first_put_us < FRESH_US
    return is_fresh and not tx._store._layers.is_embedded


def _overtaken(db: RawStore, by_rank: Mapping[bytes, _RankedJobs]) -> list[_RankedJobs]:
    """Return the jobs that may have a later one in their queue, with one lookup for all queues and priorities.

    The lookup is not part of the transaction, or every other put would be a conflict.
    """
    by_range = {(jobs.rows[0][0], next_prefix(rank)): jobs for rank, jobs in by_rank.items()}
    options: dict[str, Any] = {"timeout": LOOKUP_TIMEOUT_S} if db._layers.takes_timeouts else {}
    try:
        later = db.scan_many(by_range, limit=1, keys_only=True, **options)
    except ShardKVError:
        return [*by_range.values()]
    return [jobs for span, jobs in by_range.items() if later[span]]

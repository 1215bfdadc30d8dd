"""The rules of job queues, each as the arguments of a `Removal`."""

from shardkv.queues import job_changes
from shardkv.queues.aio.queue import AsyncTransactionQueue
from shardkv.queues.blocking.queue import TransactionQueue

SCENARIO = "workers_share_a_queue"
_VERSIONS = "versions={job.key: job.version}"
_TRANSACTIONS = AsyncTransactionQueue.finish.__wrapped__, TransactionQueue.finish
_UNDECORATED = _TRANSACTIONS[0], "@must_be_awaited", ""
"""Or the new code would be that of the decorator."""

QUEUE_REMOVALS = {
    "queue/take": (SCENARIO, "two holders", (job_changes.take, _VERSIONS, "versions={}")),
    "queue/finish": (SCENARIO, "late worker", (job_changes.remove, _VERSIONS, "versions={}")),
    "queue/extend": (SCENARIO, "late worker", (job_changes.extend, _VERSIONS, "versions={}")),
    "queue/move": (SCENARIO, "late worker", (job_changes._move, _VERSIONS, "versions={}")),
    "queue/return": (
        SCENARIO,
        "is lost",
        (job_changes._move, "puts=[(key, encode_job(header, job.inline))]", "puts=[]"),
    ),
    "queue/lease": (SCENARIO, "two holders", (job_changes.take, "lease_key(key), lease_s", "lease_key(key), 0.001")),
    "queue/transaction": (
        SCENARIO,
        "late worker",
        _UNDECORATED,
        *((each, "is None:", "is None and False:") for each in _TRANSACTIONS),
    ),
    "queue/once": (
        SCENARIO,
        "finished twice",
        _UNDECORATED,
        *((each, "self._tx.delete(*", "list(") for each in _TRANSACTIONS),
    ),
}

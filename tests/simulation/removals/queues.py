"""The rules of job queues, each as the arguments of a `Removal`."""

from shardkv.queues import job_changes
from shardkv.queues.aio import schedules as async_schedules
from shardkv.queues.aio.listener import AsyncQueueListener
from shardkv.queues.aio.moves import AsyncQueueMover
from shardkv.queues.aio.queue import AsyncQueue
from shardkv.queues.aio.store import AsyncQueueStore
from shardkv.queues.aio.taker import AsyncQueueTaker
from shardkv.queues.aio.transaction import AsyncTransactionQueue
from shardkv.queues.blocking import commit_order, schedules
from shardkv.queues.blocking.listener import QueueListener
from shardkv.queues.blocking.moves import QueueMover
from shardkv.queues.blocking.queue import Queue
from shardkv.queues.blocking.store import QueueStore
from shardkv.queues.blocking.taker import QueueTaker
from shardkv.queues.blocking.transaction import TransactionQueue
from shardkv_node.reads.mover import Mover

SCENARIO = "workers_share_a_queue"
RIVALS = "rivals_take_jobs_while_replies_are_lost"
STEADY = "slow_rounds_on_a_steady_cluster"
SPANNING = "workers_share_a_queue_that_spans_shards"
SLOW = "slow_transaction_puts_jobs"
_VERSIONS = "versions={job.key: job.version}"
_TRANSACTIONS = AsyncTransactionQueue._finish, TransactionQueue._finish

QUEUE_REMOVALS = {
    "M1": (
        RIVALS,
        "both taken and cancelled",
        (Mover._write_of, "conditions += zip(old_keys, choice.versions, strict=True)", ""),
    ),
    "M2": ("take_comes_behind_one_that_fails", "not handed out", (Mover._write_of, "in choice.skipped", "in ()")),
    "M3": (RIVALS, "not handed out", (Mover._write_of, "write.is_whole = True", "pass")),
    "M3/id": (RIVALS, "missed the only job", (Mover._write_of, "write.token = frame.sessions, frame.numbers", "pass")),
    "M4": (SPANNING, "Jobs are stuck", (Mover.handle, "self._require_one_shard(move, shard_of(route))", "pass")),
    "queue/imitation": (
        SPANNING,
        "of 'jobs', attempt",  # a job has two holders, or one has deleted the payload of the other
        *((each._write, " | versions", "") for each in (AsyncQueueMover, QueueMover)),
    ),
    "queue/commit-order": (SLOW, "earlier commit", (commit_order._are_fresh, "return is_fresh and", "return True or")),
    "queue/dated-unique": (
        SLOW,
        "lost its unique key",
        (job_changes.dated, "if header.unique_while_waiting", "if False"),
    ),
    "queue/due": (RIVALS, "not handed out", (job_changes.take, "barrier=keys.first_not_due(now_us),", "")),
    "queue/unique": (
        RIVALS,
        "two jobs",
        *((each.put_unique, "change.versions[key] = 0", "pass") for each in (AsyncQueueStore, QueueStore)),
    ),
    "queue/period": (
        RIVALS,
        "two jobs",
        *((each.put_periodic, "versions={key: version}", "versions={}") for each in (async_schedules, schedules)),
    ),
    "queue/finish": (SCENARIO, "cancelled", (job_changes.remove, _VERSIONS, "versions={}")),
    "queue/extend": (SCENARIO, "late worker", (job_changes.extend, _VERSIONS, "versions={}")),
    "queue/move": (SCENARIO, "late worker", (job_changes._move, _VERSIONS, "versions={}")),
    "queue/return": (
        SCENARIO,
        "Payloads are astray",
        (job_changes._move, "job.inline))]", "job.inline))][:0]"),
    ),
    "queue/lease": (SCENARIO, "two holders", (Mover._write_of, "time_ms() + ttl_ms", "time_ms() + 1")),
    "queue/interruptions": (
        SCENARIO,
        "has used no attempt",
        *((each._lease, "not policy.max_interruptions", "False") for each in (AsyncQueueTaker, QueueTaker)),
    ),
    "queue/id-of": (
        SCENARIO,
        "id_of returns",
        *((each.id_of, "if id is None else", "if True else") for each in (AsyncQueue, Queue)),
    ),
    "queue/wide-listener": (
        STEADY,
        "slept through",
        *(
            (each._on_events, "in events:", "in events * (not self._is_wide):")
            for each in (AsyncQueueListener, QueueListener)
        ),
    ),
    "queue/transaction": (
        SCENARIO,
        "late worker",
        *((each, "is None:", "is None and False:") for each in _TRANSACTIONS),
    ),
    "queue/once": (
        SCENARIO,
        "finished twice",
        *((each, "tx.delete(*", "list(") for each in _TRANSACTIONS),
    ),
}

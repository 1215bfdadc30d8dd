"""What the broker does only inside a Celery worker: it knows the pool, and stores early acknowledgements in time.

Celery hands an early acknowledgement to the broker while the task already runs, or with the solo pool after it. So a
delivery carries a *receipt*, with which the process that runs the task deletes the job before it starts. The worker's
own acknowledgement follows as usual, and is needed for a task that never starts.
"""

from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from celery.signals import celeryd_after_setup, task_prerun, worker_init

from shardkv import QueueJob
from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.outages import retried
from shardkv.queues import job_changes
from shardkv.queues.blocking.store import QueueStore
from shardkv.queues.format import QueueKeys
from shardkv.queues.job_changes import JobChange

RECEIPT = "shardkv_receipt"
"""A property of a delivered message. It is never stored."""

_workers: WeakSet[Any] = WeakSet()
_clients: WeakKeyDictionary[Any, Client[bytes]] = WeakKeyDictionary()


@cache
def connect_signals() -> None:
    """Follow the workers that start in this process from now on. A second call does nothing."""
    worker_init.connect(_add_worker)
    celeryd_after_setup.connect(_add_worker)  # a green worker sends `worker_init` before it creates a transport
    task_prerun.connect(_store_early_acknowledgement)


def _add_worker(sender: Any, instance: Any = None, **_: Any) -> None:
    _workers.add(instance or sender)


def is_in_worker() -> bool:
    """Return whether this process is a worker, or was forked by one."""
    return bool(_workers)


def tasks_run_in_this_process() -> bool:
    """Return whether a task can keep the threads of this process from running."""
    pools = [type(getattr(worker, "pool", None)) for worker in _workers]
    return any("celery.concurrency.prefork" not in {each.__module__ for each in pool.__mro__} for pool in pools)


def acknowledges_early(task_name: object) -> bool:
    """Return whether a worker of this process acknowledges this task as it starts. None: a message of protocol 1."""
    for worker in _workers:
        if task_name is None:
            return not worker.app.conf.task_acks_late
        if isinstance(task_name, str) and (task := worker.app.tasks.get(task_name)) is not None:
            return not task.acks_late
    return False


class _Receipt(list[Any]):
    """The queue, key and version of a job, and the keys to delete. All are JSON values, like other properties."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle_receipt, (list(self),)


def _unpickle_receipt(fields: list[Any]) -> list[Any]:
    """Runs in a process of the pool. If that was spawned instead of forked, nothing else connects its signals."""
    connect_signals()
    return fields


def receipt_of(job: QueueJob[bytes]) -> list[Any]:
    deletes = job_changes.remove(job._keys, job._stored).deletes
    return _Receipt([job.queue, job._stored.key.decode(), job._stored.version, [key.decode() for key in deletes]])


def _store_early_acknowledgement(task: Any, **_: Any) -> None:
    receipt = (getattr(task.request, "properties", None) or {}).get(RECEIPT)
    if receipt is None or task.acks_late:
        return
    queue, job_key, version, deletes = receipt
    change = JobChange(versions={job_key.encode(): version}, deletes=[key.encode() for key in deletes])
    store = QueueStore(_client_of(task.app)._raw, QueueKeys(queue))
    retried(partial(store.try_apply, [change]), "acknowledge")  # false if the worker's own acknowledgement was first


def _client_of(app: Any) -> Client[bytes]:
    if app not in _clients:
        _clients[app] = app.connection_for_read().transport.db
    return _clients[app]

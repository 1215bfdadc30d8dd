"""`ShardKVTaskBackend`, a backend for Django's tasks framework, with its worker. See docs/web-applications.md.

    format       what is stored
    options      the settings, and their checks
    backend      enqueues tasks, and reads their results
    runner       runs the task of one job; the command `shardkv_worker` gives it to `Queue.work_any`

Invariant: one commit stores the outcome of a task and finishes its job, so a task that runs twice has one outcome.

The tests are in tests/shardkv/contrib/test_django_tasks.py.
"""

from shardkv.contrib.tasks.backend import ShardKVTaskBackend

__all__ = ["ShardKVTaskBackend"]

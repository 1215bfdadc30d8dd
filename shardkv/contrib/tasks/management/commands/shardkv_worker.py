"""The management command that runs the tasks of one backend."""

from argparse import ArgumentParser
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.tasks import task_backends

from shardkv import Queue
from shardkv.base.units import parse_seconds
from shardkv.contrib.tasks.backend import ShardKVTaskBackend
from shardkv.contrib.tasks.runner import TaskRunner
from shardkv.errors import ShardKVError
from shardkv.queues.arguments import DEFAULT_GRACE_S, DEFAULT_LEASE_S


class TaskWorkerCommand(BaseCommand):
    help = "Run the tasks of a shardkv backend, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="Name of the backend in TASKS. Default: default.")
        parser.add_argument(
            "--queue",
            action="append",
            dest="queues",
            metavar="NAME",
            help="Queue to serve. Repeat it for several; earlier ones go first. Default: those in QUEUES.",
        )
        parser.add_argument("--concurrency", type=int, default=1, help="Tasks at a time, in threads. Default: 1.")
        for flag, default, meaning in (
            ("--time-limit", None, "Fail a task after this long. Default: no limit."),
            ("--lease", DEFAULT_LEASE_S, "Time until the tasks of a dead worker return. Default: %(default)g."),
            ("--grace", DEFAULT_GRACE_S, "Time that running tasks get after a stop. Default: %(default)g."),
        ):
            parser.add_argument(flag, type=parse_seconds, default=default, metavar="SECONDS", help=meaning)

    def handle(self, *_: Any, **options: Any) -> None:
        try:
            with suppress(KeyboardInterrupt):
                self._work(options)
        except (ImproperlyConfigured, ShardKVError) as error:
            raise CommandError(str(error)) from error

    def _work(self, options: dict[str, Any]) -> None:
        alias = options["backend"]
        backend = task_backends[alias]
        if not isinstance(backend, ShardKVTaskBackend):
            raise CommandError(f"TASKS[{alias!r}] is not a shardkv backend. Name one with --backend.")
        # Django keeps QUEUES only as a set, without its order.
        names = options["queues"] or list(task_backends.settings[alias].get("QUEUES", backend.queues))
        if not names:
            raise CommandError(f"QUEUES of TASKS[{alias!r}] is empty. Name the queues to serve with --queue.")
        for name in names:
            if backend.queues and name not in backend.queues:
                raise CommandError(f"QUEUES of TASKS[{alias!r}] lacks {name!r}. Add it there, or name another queue.")
        runner = TaskRunner(backend)
        if options["verbosity"]:
            self.stdout.write(f"Worker {runner.worker_id} serves {', '.join(names)}.")
            self.stdout.flush()
        Queue.work_any(
            [backend._queue(name) for name in dict.fromkeys(names)],
            runner,
            concurrency=options["concurrency"],
            time_limit=options["time_limit"],
            lease=options["lease"],
            grace=options["grace"],
        )


Command = TaskWorkerCommand
"""The name that Django looks for."""

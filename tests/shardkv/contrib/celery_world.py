"""Real Celery workers on one keyspace, with an app that sends tasks to them."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
from celery import Celery

from shardkv import Client
from shardkv.contrib.celery import register
from tests.worlds.waiting import until

ROOT = Path(__file__).parents[3]
WAIT_S = 60


class CeleryWorld:
    def __init__(self, url, directory, **settings):
        register()
        self.url = url
        self.db = Client(url, timeout=WAIT_S)
        self.app = Celery("tests", broker=url, backend=url, set_as_current=False)
        self.app.conf.update(settings)
        self._directory = directory
        self._settings = settings
        self._workers = {}

    def start(
        self, name, *options, mingle=False, app="tests.shardkv.contrib.celery_app", cwd=ROOT, python=sys.executable
    ):
        """Start the worker `name@test`, and wait until it is ready."""
        command = [python, "-m", "celery", "-A", app, "worker", "-n", f"{name}@test", "-l", "INFO", "-c", "2"]
        with (self._directory / f"{name}.log").open("w") as output:
            self._workers[name] = subprocess.Popen(
                [*command, *options, *([] if mingle else ["--without-mingle"])],
                cwd=cwd,
                env=os.environ | {"TEST_URL": self.url, "TEST_SETTINGS": json.dumps(self._settings)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        until(lambda: " ready." in self.log(name) or self._workers[name].poll() is not None, timeout_s=WAIT_S)
        assert " ready." in self.log(name), self.log(name)

    def log(self, name):
        return (self._directory / f"{name}.log").read_text()

    def signal(self, name, number):
        """Signal a worker and its pool."""
        os.killpg(self._workers[name].pid, number)

    def process(self, name):
        return psutil.Process(self._workers[name].pid)

    def shut_down(self, name):
        """Ask for a warm shutdown, and return the process."""
        self._workers[name].terminate()
        return self._workers[name]

    def task(self, name, *args, **options):
        return self.app.signature(name, args=args, **options)

    def send(self, name, *args, **options):
        return self.app.send_task(name, args, **options)

    def runs(self, name):
        return int(self.db.get(f"runs:{name}", 0))

    def counts(self, queue="celery"):
        counts = self.db.queue(queue).counts()
        return {
            state: number for state in ("ready", "delayed", "running", "dead") if (number := getattr(counts, state))
        }

    def close(self):
        for name, process in self._workers.items():
            with contextlib.suppress(ProcessLookupError):
                self.signal(name, signal.SIGKILL)
            process.wait()
            print(f"--- {name}\n{self.log(name)[-6000:]}")
        self.app.close()
        self.db.close()

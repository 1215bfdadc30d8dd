"""The Celery app of the tests. A worker takes its URL and settings from the environment."""

import ctypes
import json
import os
import time

from celery import Celery, shared_task
from celery.exceptions import Reject

from shardkv.contrib.celery import register
from shardkv.contrib.clients import shared_client

register()
app = Celery("tests", broker=os.environ.get("TEST_URL"), backend=os.environ.get("TEST_URL"), set_as_current=False)
app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))


def db():
    return shared_client(os.environ["TEST_URL"], timeout=60)


@shared_task(name="add")
def add(left, right):
    return left + right


@shared_task(name="total")
def total(numbers):
    db().incr("runs:total")
    return sum(numbers)


@shared_task(name="note", bind=True)
def note(self, name):
    """Count the run, and return the worker and the position among all notes."""
    db().incr(f"runs:{name}")
    return self.request.hostname, db().incr("notes")


@shared_task(name="hold", bind=True, acks_late=True)
def hold(self, name):
    """Count the run, and continue until the key `go:NAME` exists."""
    db().incr(f"runs:{name}")
    while not db().exists(f"go:{name}"):
        time.sleep(0.05)
    return self.request.hostname, self.request.delivery_info["redelivered"]


@shared_task(name="flaky", bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.05)
    return self.request.retries


@shared_task(name="refuse", acks_late=True)
def refuse(name, requeue):
    """Reject the first run."""
    if db().incr(f"runs:{name}") == 1:
        raise Reject("not now", requeue=requeue)
    return "done"


@shared_task(name="crash", acks_late=True, reject_on_worker_lost=True)
def crash(name):
    """End the pool's process in the first run."""
    if db().incr(f"runs:{name}") == 1:
        os._exit(1)
    return "done"


@shared_task(name="hog", acks_late=True)
def hog(name, seconds):
    """Count the run, and hold the GIL. Under gevent, that also stops all other green threads."""
    db().incr(f"runs:{name}")
    ctypes.PyDLL(None).sleep(seconds)


@shared_task(name="running_jobs")
def running_jobs():
    """Return the number of jobs that workers hold, which includes this one until it is acknowledged."""
    return db().queue("celery").counts().running


@shared_task(name="length")
def length(text):
    return len(text)

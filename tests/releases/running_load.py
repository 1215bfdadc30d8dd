"""Runs the loads of upgrade_load.py in processes of an earlier release."""

import json
import os
import subprocess
from contextlib import contextmanager

from tests.releases import upgrade_load

CELERY_SETTINGS = {
    "task_acks_late": True,
    "broker_transport_options": {"timeout": 60},
    "result_backend_transport_options": {"timeout": 60},
}


@contextmanager
def ended(process):
    """Stop the process at the end of the block, if it still runs."""
    with process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def running_load(python, *arguments):
    """Start `upgrade_load.py`, and wait until all its parts have made progress."""
    command = [python, "-I", upgrade_load.__file__, *arguments]
    environment = os.environ | {"TEST_SETTINGS": json.dumps(CELERY_SETTINGS)}
    with ended(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)) as load:
        assert load.stdout.readline() == b"running\n"
        yield load


def finish(load):
    """Stop a load, none of whose calls or checks may have failed. Return what it prints at its end."""
    printed, _ = load.communicate()
    assert load.returncode == 0
    return printed

"""`python -m tests.shardkv.backup.killed_follow N ARGUMENTS...`: gets SIGKILL before its Nth operation on a file."""

import itertools
import os
import signal
import sys

from shardkv.backup.location import objects
from shardkv.cli.main import main


def counted(operation):
    def call(*arguments):
        if next(steps) == int(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGKILL)
        return operation(*arguments)

    return call


if __name__ == "__main__":
    steps = itertools.count()
    for owner, name in [
        (objects, "open_private"),
        (objects, "sync_file"),
        (os, "replace"),
        (objects, "sync_directory"),
    ]:
        setattr(owner, name, counted(getattr(owner, name)))
    sys.exit(main(sys.argv[2:]))

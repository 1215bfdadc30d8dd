"""`python -m tests.shardkv.backup.killed_command N ARGUMENTS...`: a command that gets SIGKILL before its Nth step.

A step is an admin request, a rename, or the first or second call of each kind to a node.
"""

import itertools
import os
import signal
import sys
from collections import defaultdict

from shardkv.admin.admin_connection import AdminConnection
from shardkv.backup.cluster import NodeLink
from shardkv.cli.main import main


def count_as_step(owner, name, when=lambda *args: True):
    original = getattr(owner, name)

    def counted(*args, **options):
        if when(*args) and next(steps) == int(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*args, **options)

    setattr(owner, name, counted)


if __name__ == "__main__":
    steps, calls = itertools.count(), defaultdict(itertools.count)
    count_as_step(AdminConnection, "change")
    count_as_step(os, "replace")
    count_as_step(NodeLink, "send", lambda link, op, *_: next(calls[op]) < 2)
    sys.exit(main(sys.argv[2:]))

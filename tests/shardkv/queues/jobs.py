"""What the tests of queues and of workers share."""

from collections import Counter
from functools import partial

WAIT_S = 30
LARGE = b"x" * 5000


def count_calls(db, *names):
    calls = Counter()

    def counted(name, call, *arguments, **options):
        calls[name] += 1
        return call(*arguments, **options)

    for name in names:
        setattr(db, name, partial(counted, name, getattr(db, name)))
    return calls


def numbers(queue):
    return queue.counts()[1:5]


def end_leases(db):
    """Do what the TTLs would."""
    db.delete_many([key for key in db.scan(prefix="queue:", keys_only=True) if b"}:lease:" in key])

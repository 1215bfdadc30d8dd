"""What the tests of queues and of workers share."""

WAIT_S = 30
LARGE = b"x" * 5000


def numbers(queue):
    return queue.counts()[1:5]


def end_leases(db):
    """Do what the TTLs would."""
    db.delete_many([key for key in db.scan(prefix="queue:", keys_only=True) if b"}:lease:" in key])

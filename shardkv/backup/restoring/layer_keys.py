"""Looks after the tables, queues and logs of which a restore puts back only some keys. See shardkv/key_owners.py.

A whole keyspace needs none of this: a backup has whole transactions, and workers notice that it was replaced.
"""

from collections.abc import Iterable, Sequence

from shardkv.backup.results import OnProgress, Progress
from shardkv.errors import InvalidArgument, ShardKVError, UniqueViolation
from shardkv.key_owners import repair_all, search
from shardkv.layers.owners import KeyOwner, starting_with
from shardkv.queues.format import ALL_QUEUES, QueueKeys, queue_of
from shardkv.queues.ownership import wake_workers
from shardkv.topology.documents import Loss
from shardkv.wire.spans import overlap
lazy from shardkv.client.blocking.client import Client


def note_written(db: Client[bytes], keys: Iterable[bytes]) -> None:
    """Wake the workers of the queues that have got running jobs, whose leases may have ended."""
    names = {queue_of(key)[0] for key in keys if key.startswith(ALL_QUEUES) and b"}:run:" in key}
    for name in sorted(filter(None, names)):
        wake_workers(db._raw, QueueKeys(name))


def repair_restored(db: Client[bytes], owners: Iterable[KeyOwner], prefix: bytes, on_progress: OnProgress) -> None:
    def report(owner: KeyOwner, keys: int) -> None:
        on_progress(Progress("comparing", keys))

    repair_all(db._raw, owners, starting_with(prefix), report, f"The keys of keyspace {db.keyspace} are restored")


def repair_after_loss(db: Client[bytes], losses: Sequence[Loss], prefix: bytes, on_progress: OnProgress) -> None:
    """The keys that came back are older than those of the other shards."""
    wanted = starting_with(prefix)
    spans = {overlap(wanted, loss.tokens) if isinstance(loss.start, bytes) else wanted for loss in losses}
    owners: dict[bytes, KeyOwner] = {}
    try:
        for number, page in enumerate(page for span in filter(None, spans) for page in search(db._raw, span)):
            owners |= {owner.prefix: owner for owner in page}
            on_progress(Progress("comparing", number))
        repair_restored(db, [owners[each] for each in sorted(owners)], prefix, on_progress)
    except InvalidArgument, UniqueViolation:
        raise
    except ShardKVError as error:
        error.hint = (
            f"The lost keys of keyspace {db.keyspace} are back, but its indexes were not checked. Once it serves, "
            f"run `shardkv table verify TABLE --repair --keyspace {db.keyspace}` for each of its tables."
        )
        raise

"""Reads the keys of a saved state, through a temporary keyspace (scratch.py)."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from shardkv.backup.location.format import SavedShard
from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.diff_restore import only_needed, wait_usable
from shardkv.backup.restoring.minimum_size import has_live_key, minimum_size
from shardkv.backup.restoring.scratch import Scratch
from shardkv.backup.restoring.staging import Stagings
from shardkv.backup.restoring.targets import OpenChoice, RestoreTarget, opened
from shardkv.backup.restoring.upload import dump_of
lazy from shardkv.client.blocking.client import Client


def has_saved_keys(source: OpenChoice, targets: list[RestoreTarget]) -> bool:
    """Return whether there is a key to restore. Load a state only if its dumps and layouts leave that open."""
    prefix, now_ms = source.request.prefix or b"", time.time_ns() // 1_000_000
    in_doubt: list[tuple[RestoreTarget, SavedShard]] = []
    for target in targets:
        for shard in only_needed(target.saved, prefix, ()).shards:
            if not prefix and shard.tables and minimum_size(shard, dump_of(source.repository, shard), now_ms):
                return True
            if found := has_live_key(shard, dump_of(source.repository, shard), prefix, now_ms):
                return True
            in_doubt += [(target, shard)] * (found is None)
    for target, shard in sorted(in_doubt, key=lambda each: each[1].size):
        shards = [each if each.start == shard.start else each.emptied() for each in target.saved.shards]
        one = dataclasses.replace(target, saved=msgspec.structs.replace(target.saved, shards=shards))
        with load_scratch(source, one) as (db, prove):
            if list(db.scan(prefix=prefix, keys_only=True, limit=1)):
                return True
            prove()
    return False


@contextmanager
def load_scratch(source: OpenChoice, target: RestoreTarget) -> Iterator[tuple[Client[bytes], Callable[[], None]]]:
    """Restore into a keyspace that lasts for the block. Yield a client of it, and its `Scratch.prove`."""
    prefix, topology = source.request.prefix or b"", source.cluster.topology()
    scratch = Scratch.new(topology, target.name, target.source, prefix, source.manifest.term)
    filled = RestoreTarget(scratch.name, only_needed(target.saved, prefix, target.losses), scratch.source, 1)
    temporary = Stagings(dataclasses.replace(source, request=dataclasses.replace(source.request, replace=True)))
    temporary.drop(scratch.leftovers())
    try:
        temporary.install(topology, [filled], scratch.term_min)
        source.cluster.retrying(lambda: swap_checks.check_switched(source.cluster, [scratch.name], ()), source.report)
        with source.keyspaces.client(scratch.name) as db:
            wait_usable(db, source.cluster.timeout_s)
            yield db, partial(scratch.prove, source.cluster, target.name)
    finally:
        temporary.drop([filled.staging, scratch.name])


@contextmanager
def load_other_keys(source: OpenChoice, target: RestoreTarget, prefix: bytes) -> Iterator[Client[bytes]]:
    """Like `load_scratch`, for another prefix of the same state."""
    request = dataclasses.replace(source.request, prefix=prefix)
    with opened(source.cluster, source.choice, request, source.keyspaces) as other:
        [same] = [each for each in other.targets(source.cluster.topology()) if each.saved.name == target.saved.name]
        other.load_changes([same])
        with load_scratch(other, same) as (db, prove):
            yield db
            prove()

"""Generated from tables/aio/pending_validations.py by `python -m tests.make_client`: change that file."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any

from msgspec.structs import replace

from shardkv.errors import AuthError, ShardKVError
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.layers.contexts import bookkeeping
from shardkv.tables.blocking.definitions import DefinitionCopy, read_copy, replace_transforms
from shardkv.tables.blocking.validation_feed import feed_of
from shardkv.tables.checks import mismatch_positions
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.fences import tag_beside
from shardkv.tables.history import FieldTransform
from shardkv.tables.index_mismatches import IndexMismatch, IndexMismatches
from shardkv.tables.schema import TableSchema
from shardkv.wire.checks import next_prefix
from shardkv.write_batch import WriteBatch

RECORDS_PER_VALIDATION = 100
RECORDS_PER_READ = 1000
NAME_BYTES = 8
SAMPLE = b"00"
"""One name in 256 starts with this. The writer of such a pending validation counts the others like it."""
SAMPLES_MAX = 40
"""About 10,000 pending validations. If that many are left, their transform has probably gone with its programs."""


class _MayAddPending(dict[str, bool]):
    """By table: whether the grants of a client let it write pending validations."""


class _OpenValidations(dict[bytes, tuple[bytes, list[bytes]]]):
    """By the prefix of a transform: the key and the ids of an attempt's last one. Each uses up a key of the attempt."""


def add_pending(tx: RawTransaction, table: TableSchema[Any], copy: DefinitionCopy, record_ids: Sequence[bytes]) -> None:
    """Store pending validations for the records of a transaction, for each transform that this program lacks."""
    store = tx._store
    others = table.other_transforms(copy.definition)
    if not others or not _may_add_pending(store, table):
        return
    with suppress(AuthError):
        if any(transform.state == "alone" for transform in others.values()):
            _share(store, table)  # so this attempt conflicts, and the next one follows the new definition
    tag = tag_beside(table.keys.prefix + record_ids[0])  # in the shard of the fence, which the commit needs anyway
    open_validations = tx._layers.state(_OpenValidations)
    for mark, transform in others.items():
        prefix = table.keys.pending(transform.notes)
        key, pending_ids = open_validations.get(prefix, (b"", []))
        if key and len(pending_ids) + len(record_ids) <= RECORDS_PER_VALIDATION:
            pending_ids += record_ids
            tx.put(key, b"\n".join(pending_ids))
            continue
        for first in range(0, len(record_ids), RECORDS_PER_VALIDATION):
            name = os.urandom(NAME_BYTES).hex().encode()
            key = prefix + name + tag
            pending_ids = [*record_ids[first : first + RECORDS_PER_VALIDATION]]
            tx.put(key, b"\n".join(pending_ids))
            open_validations[prefix] = key, pending_ids
            if name.startswith(SAMPLE):
                with suppress(ShardKVError):  # the write does not depend on it
                    if store.count(prefix=prefix + SAMPLE) >= SAMPLES_MAX:
                        _forget(store, table, mark)
                        break


def _may_add_pending(store: RawStore, table: TableSchema[Any]) -> bool:
    """Find out with a write that changes nothing. A commit that is refused would not say which key it was."""
    known = store._layers.state(_MayAddPending)
    if table.name not in known:
        try:
            store.delete(table.keys.all_pending)
        except AuthError:
            known[table.name] = False
    return known.setdefault(table.name, True)


def _share(store: RawStore, table: TableSchema[Any]) -> None:
    """Have the programs with other transforms check for pending validations from now on."""
    while True:
        copy = read_copy(store, table)
        others = table.other_transforms(copy.definition)
        shared = {mark: replace(each, state="shared") for mark, each in others.items() if each.state == "alone"}
        if not shared:
            return
        replace_transforms(store, table, copy, shared)


def _forget(store: RawStore, table: TableSchema[Any], mark: str) -> None:
    """Remove a transform. If a program still has it, that compares all records again."""
    replace_transforms(store, table, read_copy(store, table), {mark: None})
    delete_unused_pending(store, table)


def delete_unused_pending(store: RawStore, table: TableSchema[Any]) -> None:
    """Delete the pending validations whose transforms have left the definition. No later one gets the same prefix."""
    start = table.keys.all_pending
    stop = next_prefix(start)
    while keys := list(store.scan(start, stop, limit=1, keys_only=True)):
        prefix = table.keys.pending_with(keys[0])
        if prefix is None:  # a key of another program
            start = keys[0] + b"\0"
            continue
        transforms = (read_copy(store, table)).definition.history.readings  # after the key, so no older
        if prefix not in [table.keys.pending(each.notes) for each in transforms.values()]:
            store.delete_range(prefix=prefix)
        start = next_prefix(prefix) or b""


def add_pending_mismatches(
    store: RawStore, table: TableSchema[Any], transform: FieldTransform, record_ids: Iterable[bytes]
) -> None:
    """Name the records that a comparison has found mismatched, for all programs with its transform."""
    value = b"\n".join(record_ids)
    # Programs that compare at the same time write the same key. It is never a SAMPLE: it shows a transform in use.
    name = b"ff" + blake2b(value, digest_size=NAME_BYTES - 1).hexdigest().encode()
    with bookkeeping():
        store.put(table.keys.pending(transform.notes) + name + tag_beside(name), value)


def compare_pending(
    store: RawStore,
    table: TableSchema[Any],
    name: str,
    index: IndexDefinition,
    transform: FieldTransform,
    known: IndexMismatches,
) -> bool:
    """Compare the newly pending records with an index, and remember the mismatches. Returns whether any was pending.

    The pending validation of a mismatched record stays, for the other programs.
    """
    pending = feed_of(store, known, table.keys.pending(transform.notes)).fetch_new(store)
    pending_key_of = {record_id: key for key, value in pending for record_id in value.split(b"\n")}
    keys = table.records_among(table.keys.prefix + record_id for record_id in sorted(pending_key_of))
    found = []
    for first in range(0, len(keys), RECORDS_PER_READ):
        for key, data in (store.get_many(keys[first : first + RECORDS_PER_READ])).items():
            record_id = key.removeprefix(table.keys.prefix)
            positions = mismatch_positions(table, name, index, record_id, data)
            found += [IndexMismatch(position, record_id, pending_key_of[record_id]) for position in positions]
    known.add(found)
    mismatched_ids = {each.record_id for each in found}
    settled = [key for key, value in pending if mismatched_ids.isdisjoint(value.split(b"\n"))]
    known.compared_keys.update(key for key, _ in pending)
    known.new_keys.difference_update(key for key, _ in pending)
    if settled:
        batch = WriteBatch()
        for key in settled:
            batch.delete(key)
        with suppress(ShardKVError):  # without the grant, or on a read-only disk, they stay
            store.write(batch, atomic=False)  # a full disk would refuse a transaction
            known.compared_keys.difference_update(settled)
    return bool(pending)

"""Generated from tables/aio/notes.py by `python -m tests.make_client`: change that file."""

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
from shardkv.tables.blocking.note_feed import feed_of
from shardkv.tables.checks import mismatch_positions
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.fences import tag_beside
from shardkv.tables.history import FieldTransform
from shardkv.tables.index_mismatches import IndexMismatch, IndexMismatches
from shardkv.tables.schema import TableSchema
from shardkv.wire.checks import next_prefix
from shardkv.write_batch import WriteBatch

NOTE_RECORDS = 100
RECORDS_PER_READ = 1000
NAME_BYTES = 8
SAMPLE = b"00"
"""One name in 256 starts with this. The writer of such a note counts the others like it."""
SAMPLES_MAX = 40
"""About 10,000 notes. If that many are left, their transform has probably gone with its programs."""


class _MayNote(dict[str, bool]):
    """By table: whether the grants of a client let it write notes."""


class _OpenNotes(dict[bytes, tuple[bytes, list[bytes]]]):
    """By the prefix of a transform: the key and the ids of an attempt's last note. Each note uses up one of its keys."""


def note_records(
    tx: RawTransaction, table: TableSchema[Any], copy: DefinitionCopy, record_ids: Sequence[bytes]
) -> None:
    """Name the records that a transaction stores, for each transform that this program does not have."""
    store = tx._store
    others = table.other_transforms(copy.definition)
    if not others or not _may_note(store, table):
        return
    with suppress(AuthError):
        if any(transform.state == "alone" for transform in others.values()):
            _share(store, table)  # so this attempt conflicts, and the next one follows the new definition
    tag = tag_beside(table.keys.prefix + record_ids[0])  # in the shard of the fence, which the commit needs anyway
    open_notes = tx._layers.state(_OpenNotes)
    for mark, transform in others.items():
        prefix = table.keys.notes(transform.notes)
        key, noted = open_notes.get(prefix, (b"", []))
        if key and len(noted) + len(record_ids) <= NOTE_RECORDS:
            noted += record_ids
            tx.put(key, b"\n".join(noted))
            continue
        for first in range(0, len(record_ids), NOTE_RECORDS):
            name = os.urandom(NAME_BYTES).hex().encode()
            key = prefix + name + tag
            noted = [*record_ids[first : first + NOTE_RECORDS]]
            tx.put(key, b"\n".join(noted))
            open_notes[prefix] = key, noted
            if name.startswith(SAMPLE):
                with suppress(ShardKVError):  # the write does not depend on it
                    if store.count(prefix=prefix + SAMPLE) >= SAMPLES_MAX:
                        _forget(store, table, mark)
                        break


def _may_note(store: RawStore, table: TableSchema[Any]) -> bool:
    """Find out with a write that changes nothing. A commit that is refused would not say which key it was."""
    known = store._layers.state(_MayNote)
    if table.name not in known:
        try:
            store.delete(table.keys.all_notes)
        except AuthError:
            known[table.name] = False
    return known.setdefault(table.name, True)


def _share(store: RawStore, table: TableSchema[Any]) -> None:
    """Have the programs with other transforms check for notes from now on."""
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
    delete_unused_notes(store, table)


def delete_unused_notes(store: RawStore, table: TableSchema[Any]) -> None:
    """Delete the notes whose readings have left the definition. No later reading gets the same prefix."""
    start = table.keys.all_notes
    stop = next_prefix(start)
    while keys := list(store.scan(start, stop, limit=1, keys_only=True)):
        prefix = table.keys.notes_with(keys[0])
        if prefix is None:  # a key of another program
            start = keys[0] + b"\0"
            continue
        transforms = (read_copy(store, table)).definition.history.readings  # after the note, so no older than it
        if prefix not in [table.keys.notes(each.notes) for each in transforms.values()]:
            store.delete_range(prefix=prefix)
        start = next_prefix(prefix) or b""


def note_mismatches(
    store: RawStore, table: TableSchema[Any], transform: FieldTransform, record_ids: Iterable[bytes]
) -> None:
    """Name the records that a comparison has found mismatched, for all programs with its transform."""
    value = b"\n".join(record_ids)
    # Programs that compare at the same time write the same note. It is never a SAMPLE: it shows a transform in use.
    name = b"ff" + blake2b(value, digest_size=NAME_BYTES - 1).hexdigest().encode()
    with bookkeeping():
        store.put(table.keys.notes(transform.notes) + name + tag_beside(name), value)


def compare_noted(
    store: RawStore,
    table: TableSchema[Any],
    name: str,
    index: IndexDefinition,
    transform: FieldTransform,
    known: IndexMismatches,
) -> bool:
    """Compare the records of new notes with an index, and remember the mismatched ones. Returns whether any note was new.

    The note of a mismatched record stays, for the other programs.
    """
    notes = feed_of(store, known, table.keys.notes(transform.notes)).new_notes(store)
    note_of = {record_id: key for key, value in notes for record_id in value.split(b"\n")}
    keys = table.records_among(table.keys.prefix + record_id for record_id in sorted(note_of))
    found = []
    for first in range(0, len(keys), RECORDS_PER_READ):
        for key, data in (store.get_many(keys[first : first + RECORDS_PER_READ])).items():
            record_id = key.removeprefix(table.keys.prefix)
            positions = mismatch_positions(table, name, index, record_id, data)
            found += [IndexMismatch(position, record_id, note_of[record_id]) for position in positions]
    known.add(found)
    mismatched_ids = {each.record_id for each in found}
    settled = [key for key, value in notes if mismatched_ids.isdisjoint(value.split(b"\n"))]
    known.compared_notes.update(key for key, _ in notes)
    known.new_notes.difference_update(key for key, _ in notes)
    if settled:
        batch = WriteBatch()
        for key in settled:
            batch.delete(key)
        with suppress(ShardKVError):  # without the grant, or on a read-only disk, they stay
            store.write(batch, atomic=False)  # a full disk would refuse a transaction
            known.compared_notes.difference_update(settled)
    return bool(notes)

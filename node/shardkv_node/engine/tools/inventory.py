"""An inventory of a damaged store: its identity, its tablets, and the files with their rows.

A fully readable manifest is trusted, unless other files show that it was truncated. From a damaged manifest, every
readable edit is collected: labels, dropped tablets, replaced tables. All other tables and log segments on disk are then
used, because it is unknown which ones are obsolete.
"""

import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from shardkv.errors import Corruption, StorageError, StoreMismatch, UnsupportedFormat
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage, damage_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.reader import ENTRY_DECODER, TornTail
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import (
    CreatedEdit,
    DroppedEdit,
    Edit,
    FlushedEdit,
    LabelEdit,
    ManifestState,
    NumbersEdit,
    TablesEdit,
    TermEdit,
    manifest_numbers,
    read_current,
    read_manifest,
)
from shardkv_node.engine.manifest.recovery import missing_files, segment_numbers, table_names
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.walk import TableWalk
from shardkv_node.engine.tools.walk_log import EDIT_DECODER, LogWalk, WalkedGroup, tablets_in_log


@dataclass(slots=True)
class TabletInventory:
    """What is known of one tablet. `label` None: the label is lost."""

    label: bytes | None
    flushed_version: int = 0
    tables: list[tuple[str, TableMeta | None]] = field(default_factory=list)
    """(file name, metadata from the manifest), in any order. A file with several clips is listed once for each."""
    records_of: int = 0
    """The tablet whose dedupe records these are, or 0."""


_Known = dict[str, dict[int, list[TableMeta]]]
"""By file name and tablet: the file's clips, according to the edits so far. No tablet: the file is obsolete."""


@dataclass(slots=True)
class Inventory:
    """What is known of a store. Create it with `gather`."""

    state: ManifestState
    """What the manifest says, without the tablets if it is damaged."""
    tablets: dict[int, TabletInventory]
    dropped: set[int]
    segments: list[int]
    manifest_whole: bool
    losses: list[Damage]
    notes: list[str] = field(default_factory=list)
    """Sentences about data that was omitted without loss."""


def gather(vfs: Vfs, store: str) -> Inventory:
    """Take the inventory of a store. Raises `UnsupportedFormat`, and `Corruption` if no file has the store id."""
    losses: list[Damage] = []
    store_id = _store_id(vfs, store, losses)
    whole = _whole_manifest(vfs, store, store_id, losses)
    if whole is None:
        return _from_pieces(vfs, store, store_id, losses, set())
    number, state, torn = whole
    why = truncation_reason(vfs, store, number, state, torn)
    if why is not None:
        path = filenames.manifest_path(store, number)
        offset = torn.offset if torn is not None else vfs.size(path)
        losses.append(Damage(path, offset, 0, f"the manifest ends too early: {why}", "the later edits"))
        return _from_pieces(vfs, store, store_id, losses, tablets_gone(vfs, store, number))
    missing = missing_files(vfs, store, state)
    gone = filenames.segment_path(store, state.first_segment)
    losses += [Damage(gone, 0, 0, "the log segment is missing", "the writes in it")] if gone in missing else []
    found = _from_state(vfs, store, state, losses)
    if torn is not None:
        found.notes.append(_torn_note(torn, unnamed_tables(vfs, store, number)))
    return found


def _from_state(vfs: Vfs, store: str, state: ManifestState, losses: list[Damage]) -> Inventory:
    tablets = {
        number: TabletInventory(
            tablet.label,
            tablet.flushed_version,
            [(meta.file_name, meta) for level in tablet.levels for meta in level],
            tablet.records_of,
        )
        for number, tablet in state.tablets.items()
    }
    dropped = set(range(1, state.next_tablet)) - state.tablets.keys()
    segments = [number for number in segment_numbers(vfs, store) if number >= state.first_segment]
    return Inventory(state, tablets, dropped, segments, manifest_whole=True, losses=losses)


def _store_id(vfs: Vfs, store: str, losses: list[Damage]) -> bytes:
    path = filenames.identity_path(store)
    try:
        found = read_identity(vfs, store)
        if found is not None:
            return found
        losses.append(Damage(path, 0, 0, "the file is missing"))
    except UnsupportedFormat:
        raise
    except StorageError as error:
        losses.append(damage_of(error, path))
    seen: Counter[bytes] = Counter()
    for number in manifest_numbers(vfs, store):
        walk = LogWalk(vfs, filenames.manifest_path(store, number), decoder=EDIT_DECODER)
        walk.close()
        seen.update([walk.header.store_id] if walk.header is not None else [])
    for number in segment_numbers(vfs, store):
        segment = LogWalk(vfs, filenames.segment_path(store, number), decoder=ENTRY_DECODER)
        segment.close()
        seen.update([segment.header.store_id] if segment.header is not None else [])
    if not seen:
        raise Corruption("No store id anywhere", path=path, offset=0, expected="one in any file", got="none")
    return seen.most_common(1)[0][0]


def _whole_manifest(
    vfs: Vfs, store: str, store_id: bytes, losses: list[Damage]
) -> tuple[int, ManifestState, TornTail | None] | None:
    """Return number, state and torn tail of the current manifest."""
    path = filenames.current_path(store)
    try:
        number = read_current(vfs, store)
    except StorageError as error:
        losses.append(damage_of(error, path))
        numbers = manifest_numbers(vfs, store)
        if not numbers:
            return None
        number = numbers[-1]  # the newest: a manifest is deleted once the next one is current
    path = filenames.manifest_path(store, number)
    try:
        return number, *read_manifest(vfs, store, number, store_id)
    except UnsupportedFormat:
        raise
    except (Corruption, StoreMismatch) as error:
        losses.append(damage_of(error, path))
        return None


def _torn_note(torn: TornTail, unnamed: list[str]) -> str:
    note = (
        f"{torn.path} had a torn tail at offset {torn.offset}: {torn.bytes} bytes that nothing acted on yet, and that "
        "are dropped as an open would."
    )
    if unnamed:
        note += (
            f" {len(unnamed)} tables it does not name are left out: what they hold is in the log and in other tables, "
            "unless a tablet was moving to this store."
        )
    return note


def _from_pieces(vfs: Vfs, store: str, store_id: bytes, losses: list[Damage], dropped: set[int]) -> Inventory:
    segments, state = segment_numbers(vfs, store), ManifestState(store_id=store_id)
    found = Inventory(state, {}, dropped, segments, manifest_whole=False, losses=losses)
    known: _Known = {}
    for number in manifest_numbers(vfs, store):
        for edits in edit_groups(vfs, store, number):
            for edit in edits:
                _note_edit(found, edit)
                _note_users(known, edit)
    for name in table_names(vfs, store):
        _note_table(vfs, store, found, name, known.get(name))
    for tablet in tablets_in_log(vfs, store, found.segments):
        if tablet not in found.dropped:
            _tablet(found, tablet)
    for missing in sorted({name for name, users in known.items() if users} - set(table_names(vfs, store))):
        losses.append(Damage(filenames.table_path(store, missing), 0, 0, "the table is missing"))
    state.next_tablet = max([state.next_tablet, *(number + 1 for number in found.tablets)])
    return found


def _note_edit(found: Inventory, edit: Edit) -> None:
    if isinstance(edit, CreatedEdit):
        tablet = _tablet(found, edit.tablet)
        tablet.label, tablet.records_of = edit.label, edit.records_of
    elif isinstance(edit, LabelEdit) and edit.tablet not in found.dropped:
        _tablet(found, edit.tablet).label = edit.label
    elif isinstance(edit, DroppedEdit):
        found.dropped.add(edit.tablet)
        found.tablets.pop(edit.tablet, None)
    elif isinstance(edit, FlushedEdit) and edit.tablet not in found.dropped:
        tablet = _tablet(found, edit.tablet)
        tablet.flushed_version = max(tablet.flushed_version, edit.version)
    elif isinstance(edit, TermEdit):
        found.state.term = max(found.state.term, edit.term)
    elif isinstance(edit, NumbersEdit):
        found.state.next_file = max(found.state.next_file, edit.next_file)
        found.state.next_tablet = max(found.state.next_tablet, edit.next_tablet)


def _note_users(known: _Known, edit: Edit) -> None:
    """Track which tablets use which files."""
    if isinstance(edit, CreatedEdit | DroppedEdit):  # for a new tablet, all tables may be listed again
        for users in known.values():
            users.pop(edit.tablet, None)
    elif isinstance(edit, TablesEdit):
        for name in edit.removed:
            known.setdefault(name, {}).pop(edit.tablet, None)
        for _, meta in edit.added:
            known.setdefault(meta.file_name, {}).setdefault(edit.tablet, []).append(meta)


def _note_table(vfs: Vfs, store: str, found: Inventory, name: str, users: dict[int, list[TableMeta]] | None) -> None:
    """Assign a table to its tablets. `users`: from the edits; None: no edit names the file."""
    number, _ = filenames.parse_table_name(name) or (0, "")
    found.state.next_file = max(found.state.next_file, number + 1)
    if users is not None:
        for tablet, metas in users.items():
            if tablet not in found.dropped:
                _tablet(found, tablet).tables += [(name, meta) for meta in metas]
        return
    walk = TableWalk(vfs, filenames.table_path(store, name))
    walk.close()
    if walk.properties is not None:
        owner = walk.properties.tablet
    elif len(found.tablets) == 1:
        owner = next(iter(found.tablets))
    else:
        lost = "all its rows: their tablet is unknown"
        found.losses.append(Damage(os.path.join(filenames.table_directory(store), name), 0, 0, "no owner", lost))
        return
    if owner not in found.dropped:
        _tablet(found, owner).tables.append((name, None))


def _tablet(found: Inventory, number: int) -> TabletInventory:
    return found.tablets.setdefault(number, TabletInventory(None))


def truncation_reason(vfs: Vfs, store: str, number: int, state: ManifestState, torn: TornTail | None) -> str | None:
    """Return the evidence that manifest `number`, which has `state`, ends too early; None: there is none.

    A file is deleted only after the edit that makes it unneeded is on disk. So if a manifest lost only edits that had
    no effect yet, all of its files exist, and with the log they have every row, even if tables of unfinished jobs are
    left. If one of its files is missing, there were later edits. Bytes after the last edit, or tables that no edit
    names, confirm that. Without them, the missing file was simply lost.
    """
    missing = missing_files(vfs, store, state)
    if missing and (torn is not None or unnamed_tables(vfs, store, number)):
        return f"it refers to {os.path.relpath(missing[0], store)}, which was deleted after a later edit"
    segments = [each for each in segment_numbers(vfs, store) if each >= state.first_segment]
    unknown = next((each for each in tablets_in_log(vfs, store, segments) if each >= state.next_tablet), None)
    return None if unknown is None else f"the log has writes of tablet {unknown}, which a later edit created"


def unnamed_tables(vfs: Vfs, store: str, number: int) -> list[str]:
    """Return the names of the tables on disk that no edit of manifest `number` mentions."""
    named: set[str] = set()
    for edits in edit_groups(vfs, store, number):
        for edit in edits:
            if isinstance(edit, TablesEdit):
                named.update(edit.removed, (meta.file_name for _, meta in edit.added))
    return [name for name in table_names(vfs, store) if name not in named]


def tablets_gone(vfs: Vfs, store: str, number: int) -> set[int]:
    """Return the tablets that were dropped before manifest `number` was started, according to its first group."""
    snapshot = ManifestState()
    snapshot.apply(next(edit_groups(vfs, store, number)))
    return set(range(1, snapshot.next_tablet)) - snapshot.tablets.keys()


def edit_groups(vfs: Vfs, store: str, number: int) -> Iterator[list[Edit]]:
    """Yield the readable groups of edits of a manifest."""
    walk = LogWalk(vfs, filenames.manifest_path(store, number), decoder=EDIT_DECODER)
    for step in walk.steps():
        if isinstance(step, WalkedGroup):
            yield step.entries

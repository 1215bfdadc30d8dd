"""The manifest: the tablets of a store, their tables, and what has been flushed. It has the same framing as the log.

A manifest is a sequence of edits. Applied in order to an empty `ManifestState`, they yield the state of the store.

    1 store      store_id[16]                 first edit of every manifest
    2 created    tablet, label, position, records_of
                                              position = (segment, offset), the end of the log at that time; records_of:
                                              for a hidden tablet, the tablet it belongs to, otherwise 0
    3 dropped    tablet, position             all its entries in the log are ignored
    4 tables     tablet, added, removed       added = [(level, TableMeta)...], removed = [file name...]
    5 flushed    tablet, version              every write up to this version is in tables
    6 term       term                         increases at every open, before the store is used
    7 numbers    next_file, next_tablet       no lower numbers are assigned any more
    8 segment    number                       the first log segment that is still needed
    9 closed     position                     closed cleanly with the log synced up to here; always the last edit
   10 label      tablet, label                the new label of the tablet

Removing and adding a table in the same edit changes its clip (`TableMeta.start`, `stop`) or its level. Tablets can
share a table, each with its own clip; the file is in use while any of them refers to it. A split is one group: it
creates both halves, with their tables and the flushed version of the original, and drops the original.

The type numbers are on disk: never change them. Add new fields at the end, with a default.

Invariants:
  - an edit is synced before anything depends on it: files are deleted only after their removal is durable;
  - a group of edits is applied completely or, as a torn tail, not at all;
  - CURRENT names a complete, synced manifest. Every open starts a new one, and so does a manifest that grew too large.
After a failed append, the owner must not write or delete anything.
"""

import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise

import google_crc32c
import msgspec

from shardkv.errors import Corruption
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.format import MANIFEST_MAGIC
from shardkv_node.engine.log.reader import SegmentReader, TornTail, check_identity
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.tables.meta import TableMeta

Position = tuple[int, int]
"""(segment number, offset) in the log."""

LEVELS_MAX = 8
"""Number of levels. A higher level in a manifest is damage."""


class StoreEdit(msgspec.Struct, array_like=True, tag=1):
    store_id: bytes


class CreatedEdit(msgspec.Struct, array_like=True, tag=2):
    tablet: int
    label: bytes
    position: Position
    records_of: int = 0


class DroppedEdit(msgspec.Struct, array_like=True, tag=3):
    tablet: int
    position: Position


class TablesEdit(msgspec.Struct, array_like=True, tag=4):
    tablet: int
    added: list[tuple[int, TableMeta]]
    removed: list[str]


class FlushedEdit(msgspec.Struct, array_like=True, tag=5):
    tablet: int
    version: int
    """The first releases wrote a number lower than all versions; some of these writes are then also still in the
    log."""


class TermEdit(msgspec.Struct, array_like=True, tag=6):
    term: int


class NumbersEdit(msgspec.Struct, array_like=True, tag=7):
    next_file: int
    next_tablet: int


class SegmentEdit(msgspec.Struct, array_like=True, tag=8):
    number: int


class ClosedEdit(msgspec.Struct, array_like=True, tag=9):
    position: Position


class LabelEdit(msgspec.Struct, array_like=True, tag=10):
    tablet: int
    label: bytes


Edit = (
    StoreEdit
    | CreatedEdit
    | DroppedEdit
    | TablesEdit
    | FlushedEdit
    | TermEdit
    | NumbersEdit
    | SegmentEdit
    | ClosedEdit
    | LabelEdit
)

_DECODER: msgspec.msgpack.Decoder[list[Edit]] = msgspec.msgpack.Decoder(list[Edit])
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class TabletState:
    """The state of one tablet. In `levels`, level 0 is ordered from oldest to newest, the others by key.

    An edit replaces the lists of `levels`; it never changes them.
    """

    label: bytes
    created: Position
    flushed_version: int = 0
    levels: list[list[TableMeta]] = field(default_factory=lambda: [[]])
    records_of: int = 0


@dataclass(slots=True)
class ManifestState:
    """The state of the store after a sequence of edits."""

    store_id: bytes = b""
    tablets: dict[int, TabletState] = field(default_factory=dict)
    term: int = 0
    next_file: int = 1
    next_tablet: int = 1
    first_segment: int = 1
    closed: Position | None = None
    """End of the log when the store was closed cleanly. None: it was not, or is open."""
    hlc: int = 0
    """The latest clock reading in the manifest when it was read."""

    def apply(self, edits: Sequence[Edit]) -> None:
        """Apply the edits in order. Raises `ValueError` with a description if one contradicts the state."""
        for edit in edits:
            self._apply_one(edit)

    def _apply_one(self, edit: Edit) -> None:
        if isinstance(edit, TablesEdit):
            tablet = self._tablet(edit.tablet)
            tablet.levels = changed_levels(tablet.levels, edit)
        elif isinstance(edit, FlushedEdit):
            self._tablet(edit.tablet).flushed_version = edit.version
        elif isinstance(edit, SegmentEdit):
            self.first_segment = edit.number
        elif isinstance(edit, NumbersEdit):
            self.next_file, self.next_tablet = edit.next_file, edit.next_tablet
        elif isinstance(edit, CreatedEdit):
            if edit.tablet in self.tablets:
                raise ValueError(f"tablet {edit.tablet} is created twice")
            self.tablets[edit.tablet] = TabletState(edit.label, edit.position, records_of=edit.records_of)
            self.next_tablet = max(self.next_tablet, edit.tablet + 1)
        elif isinstance(edit, DroppedEdit):
            self._tablet(edit.tablet)
            del self.tablets[edit.tablet]
        elif isinstance(edit, TermEdit):
            self.term = edit.term
        elif isinstance(edit, LabelEdit):
            self._tablet(edit.tablet).label = edit.label
        elif isinstance(edit, ClosedEdit):
            self.closed = edit.position
        else:
            self.store_id = edit.store_id

    def check(self, edits: Sequence[Edit]) -> None:
        """Raise `ValueError` if changes to tables do not fit this state. Changes nothing."""
        created: set[int] = set()
        for edit in edits:
            if isinstance(edit, CreatedEdit):
                created.add(edit.tablet)
            elif isinstance(edit, TablesEdit):
                changed_levels([] if edit.tablet in created else self._tablet(edit.tablet).levels, edit)

    def _tablet(self, tablet: int) -> TabletState:
        found = self.tablets.get(tablet)
        if found is None:
            raise ValueError(f"tablet {tablet} does not exist")
        return found

    def snapshot(self) -> list[Edit]:
        """Return edits that recreate this state from an empty one."""
        edits: list[Edit] = [
            StoreEdit(self.store_id),
            TermEdit(self.term),
            SegmentEdit(self.first_segment),
        ]
        for number, tablet in self.tablets.items():
            added = [(level, meta) for level, metas in enumerate(tablet.levels) for meta in metas]
            edits.append(CreatedEdit(number, tablet.label, tablet.created, tablet.records_of))
            edits.append(FlushedEdit(number, tablet.flushed_version))
            edits.append(TablesEdit(number, added, []))
        edits.append(NumbersEdit(self.next_file, self.next_tablet))
        return edits

    def table_names(self) -> set[str]:
        """Return the file names of all current tables."""
        return {meta.file_name for tablet in self.tablets.values() for level in tablet.levels for meta in level}


def changed_levels(levels: Sequence[list[TableMeta]], edit: TablesEdit) -> list[list[TableMeta]]:
    """Return the levels after the edit. Raises `ValueError` if they would be inconsistent.

    A level that the edit does not touch stays the same object, so that a flush costs nothing for the deeper levels.
    """
    removed = set(edit.removed)
    touched = {level for level, _ in edit.added}
    if removed:
        names = [{meta.file_name for meta in metas} for metas in levels]
        if missing := removed.difference(*names):
            raise ValueError(f"table {min(missing)} is removed but was never added")
        touched.update(level for level, found in enumerate(names) if not removed.isdisjoint(found))
    pieces = [(level, meta) for level, meta in edit.added if meta.file_name in removed]
    after = [
        _without_removed(metas, level, removed, pieces) if level in touched else metas
        for level, metas in enumerate(levels)
    ]
    for level, meta in [*pieces, *((level, meta) for level, meta in edit.added if meta.file_name not in removed)]:
        if not 0 <= level < LEVELS_MAX:
            raise ValueError(f"table {meta.file_name} is added to level {level}")
        while len(after) <= level:
            after.append([])
        after[level].append(meta)
    for number, metas in enumerate(after[1:], 1):
        if number not in touched:
            continue
        metas.sort(key=lambda meta: meta.low)
        for left, right in pairwise(metas):
            if left.high > right.low:
                raise ValueError(f"tables {left.file_name} and {right.file_name} overlap on level {number}")
    return after


def _without_removed(
    metas: list[TableMeta], level: int, removed: set[str], pieces: list[tuple[int, TableMeta]]
) -> list[TableMeta]:
    """Return a level without the removed tables. The pieces that take their places are removed from `pieces`."""
    staying = {meta.file_name for place, meta in pieces if place == level}
    after = []
    for meta in metas:
        if meta.file_name in staying:
            after += _replace_table(meta, level, pieces)
        elif meta.file_name not in removed:
            after.append(meta)
    return after


def _replace_table(meta: TableMeta, level: int, pieces: list[tuple[int, TableMeta]]) -> list[TableMeta]:
    """Return what replaces a removed table, and remove it from `pieces`.

    A table that is removed and added at the same level with narrower clips keeps its position, which on level 0 is its
    age. After a merge of tablets, a level may have several pieces of a file, each with its own position.
    """
    clips = [
        piece
        for piece in pieces
        if piece[0] == level and piece[1].file_name == meta.file_name and meta.clip_covers(piece[1])
    ]
    for piece in clips:
        pieces.remove(piece)
    return [piece for _level, piece in clips]


def start_manifest(vfs: Vfs, store: str, number: int, state: ManifestState, hlc: int) -> LogWriter:
    """Write `state` as manifest `number`, make it the current one, and return it for appending. Durable on return."""
    writer = LogWriter.create(
        vfs,
        filenames.manifest_path(store, number),
        store_id=state.store_id,
        number=number,
        magic=MANIFEST_MAGIC,
        payloads=[_encode(state.snapshot())],
        hlc=hlc,
    )
    try:
        vfs.write_atomic(filenames.current_path(store), current_text(number))
    except BaseException:
        writer.close()
        raise
    return writer


def current_text(number: int) -> bytes:
    """Return the contents of CURRENT: one line, `<manifest name> <crc32c of the name in hex>`."""
    name = filenames.manifest_name(number).encode()
    return b"%s %08x\n" % (name, google_crc32c.value(name))


def read_current(vfs: Vfs, store: str) -> int:
    """Return the number of the current manifest. Raises `Corruption`."""
    path = filenames.current_path(store)
    text = vfs.read_all(path)
    number = filenames.parse_manifest_name(text.partition(b" ")[0].decode("ascii", "replace"))
    if number is None or text != current_text(number):
        raise Corruption(
            "Damaged pointer", path=path, offset=0, expected="a manifest's name and checksum", got=text[:64]
        )
    return number


def read_manifest(vfs: Vfs, store: str, number: int, store_id: bytes) -> tuple[ManifestState, TornTail | None]:
    """Return the state in the manifest, and its torn tail if it has one. Raises `Corruption`."""
    path = filenames.manifest_path(store, number)
    if not vfs.exists(path):
        raise Corruption("Missing manifest", path=path, offset=0, expected="a manifest", got="no file")
    state = ManifestState()
    with closing(SegmentReader(vfs, path, decoder=_DECODER, magic=MANIFEST_MAGIC)) as reader:
        check_identity(reader.header, path, store_id, number)
        for group in reader.groups():
            state.hlc = max(state.hlc, group.hlc)
            try:
                state.apply(reader.decode(group))
            except ValueError as error:
                raise Corruption(
                    "A manifest contradicts itself",
                    path=path,
                    offset=group.offset,
                    expected="edits that fit",
                    got=error,
                ) from error
    if state.store_id != store_id:
        got = state.store_id.hex() or "nothing"
        raise Corruption("Wrong store id", path=path, offset=0, expected=store_id.hex(), got=got)
    return state, reader.torn_tail


def manifest_numbers(vfs: Vfs, store: str) -> list[int]:
    """Return the numbers of all manifests in the directory, in ascending order."""
    found = (filenames.parse_manifest_name(os.path.basename(name)) for name in vfs.list(store))
    return sorted(number for number in found if number is not None)

"""Dumps a file or a store as a sequence of plain dicts, in file order.

The first entry of each dict is "what". Bytes are shown as text, with unprintable ones as \\xNN, and shortened if long.
Nothing is read ahead, so the caller can stop at any time.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import msgspec

from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage, text_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import Entry, as_rows, as_stored, split_by_tablet, split_by_version, tablets_of
from shardkv_node.engine.log.reader import ENTRY_DECODER, FileHeader, TornTail
from shardkv_node.engine.log.row_runs import clip
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import TablesEdit, TabletState, read_current, read_manifest
from shardkv_node.engine.manifest.recovery import segment_numbers
from shardkv_node.engine.rows.columns import (
    DELETE,
    SEQNO_BITS,
    SEQNO_MAX,
    VERSION_MAX,
    Columns,
    expand_kinds,
    expand_u64,
)
from shardkv_node.engine.tables.walk import TableWalk, WalkedBlock
from shardkv_node.engine.tools.store_paths import StoreKind
from shardkv_node.engine.tools.walk_log import EDIT_DECODER, LogWalk, WalkedGroup

Item = dict[str, Any]
KEYS_SHOWN = 8


def dump(vfs: Vfs, kind: StoreKind, path: str) -> Iterator[Item]:
    """Yield the contents, including damage. Raises `UnsupportedFormat`, `StorageError`."""
    if kind is StoreKind.STORE:
        yield from _dump_store(vfs, path)
    elif kind is StoreKind.SEGMENT:
        yield from _dump_log(LogWalk(vfs, path, decoder=ENTRY_DECODER), _entry_item)
    elif kind is StoreKind.MANIFEST:
        yield from _dump_log(LogWalk(vfs, path, decoder=EDIT_DECODER), _edit_item)
    elif kind is StoreKind.TABLE:
        yield from _dump_table(vfs, path)
    else:
        yield {"what": kind.value, "path": path, "text": text_of(vfs.read_all(path), 200)}


def _dump_store(vfs: Vfs, store: str) -> Iterator[Item]:
    """Yield the small files and the current manifest, then one item for the header of each segment."""
    for path in (filenames.identity_path(store), filenames.current_path(store)):
        if vfs.exists(path):
            kind = StoreKind.IDENTITY if path.endswith(filenames.IDENTITY) else StoreKind.CURRENT
            yield from dump(vfs, kind, path)
    manifest = filenames.manifest_path(store, read_current(vfs, store))
    yield {"what": "file", "kind": StoreKind.MANIFEST.value, "path": manifest}
    yield from dump(vfs, StoreKind.MANIFEST, manifest)
    for number in segment_numbers(vfs, store):
        walk = LogWalk(vfs, filenames.segment_path(store, number), decoder=ENTRY_DECODER)
        walk.close()
        yield {
            "what": "file",
            "kind": StoreKind.SEGMENT.value,
            "path": walk.path,
            "bytes": walk.size,
            **_header(walk.header),
        }


def _dump_log(walk: LogWalk[Any], describe: Callable[[Any], Item]) -> Iterator[Item]:
    yield {"what": "header", "path": walk.path, "bytes": walk.size, **_header(walk.header)}
    for step in walk.steps():
        if isinstance(step, Damage | TornTail):
            yield _damage_item(step)
            continue
        yield {
            "what": "group" if step.entries else "sync mark",
            "offset": step.offset,
            "bytes": step.end - step.offset,
            "time_ms": step.hlc >> 16,
            "synced_offset": step.synced_offset,
        }
        for entry in step.entries:
            yield describe(entry)


def _header(header: FileHeader | None) -> Item:
    return {"header": "damaged"} if header is None else _plain_struct(header)


def _damage_item(step: Damage | TornTail) -> Item:
    what = "damage" if isinstance(step, Damage) else "torn tail"
    return {"what": what, "path": step.path, "offset": step.offset, "bytes": step.bytes, "problem": step.problem}


def _entry_item(entry: Entry) -> Item:
    rows = as_rows(entry)
    versions = expand_u64(rows.versions, len(rows.keys))
    return {
        "what": "rows",
        "tablets": sorted(tablets_of(rows)),
        "versions": [_version_item(version) for version in sorted({versions[0], versions[-1]})] if versions else [],
        "operations": len(rows.keys),
        "deletes": expand_kinds(as_stored(rows).kinds, len(rows.keys)).count(DELETE),
        "value_bytes": sum(map(len, rows.values)),
        "keys": [text_of(key) for key in rows.keys[:KEYS_SHOWN]],
    }


def _edit_item(edit: Any) -> Item:
    if not isinstance(edit, TablesEdit):
        return _struct_item(edit, "Edit")
    added = [{"level": level, **_plain_struct(meta)} for level, meta in edit.added]
    return {"what": "tables", "tablet": edit.tablet, "added": added, "removed": edit.removed}


def _struct_item(entry: msgspec.Struct, suffix: str) -> Item:
    what = type(entry).__name__.removesuffix(suffix).lower()
    return {"what": what, **_plain_struct(entry)}


def _plain_struct(struct: msgspec.Struct) -> Item:
    return {name: _plain(value) for name, value in msgspec.structs.asdict(struct).items()}


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return value.hex() if len(value) == 16 else text_of(value)
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, msgspec.Struct):
        return _plain_struct(value)
    return value


def _dump_table(vfs: Vfs, path: str) -> Iterator[Item]:
    with closing(TableWalk(vfs, path)) as walk:
        yield {"what": "table", "path": path, "bytes": walk.size, "name": os.path.basename(path)}
        if walk.footer is not None:
            yield {"what": "footer", **msgspec.structs.asdict(walk.footer)}
        if walk.properties is not None:
            yield _struct_item(walk.properties, "")
        filter_sizes = iter(walk.index.filter_sizes if walk.index else ())
        for offset, size, body in walk.partitions():
            filter_bytes = next(filter_sizes, 0)
            if isinstance(body, Damage):
                continue  # reported below, in order with the blocks
            yield {
                "what": "partition",
                "offset": offset,
                "bytes": size,
                "blocks": len(body.offsets),
                "filter_bytes": filter_bytes or 8 * len(body.filter),
                "filter_format": 2 if filter_bytes else 1,
                "last_key": text_of(body.last_keys[-1]) if body.last_keys else "",
            }
        for step in walk.steps():
            if isinstance(step, Damage):
                yield _damage_item(step)
            else:
                yield from _block_items(step)


def _block_items(block: WalkedBlock) -> Iterator[Item]:
    columns = block.columns
    yield {
        "what": "block",
        "offset": block.offset,
        "bytes": block.size,
        "rows": len(columns),
        "first_key": text_of(columns.keys[0]),
        "last_key": text_of(columns.keys[-1]),
    }
    for row in range(len(columns)):
        yield _row_item(columns, row)


def _version_item(version: int) -> Item:
    return {"term": version >> SEQNO_BITS, "seqno": version & SEQNO_MAX}


def _row_item(columns: Columns, row: int) -> Item:
    version = columns.version(row)
    found: Item = {"what": "row", "key": text_of(columns.keys[row]), **_version_item(version)}
    if columns.kind(row) == DELETE:
        found["deleted"] = True
        return found
    if columns.expiry(row):
        found["expiry_ms"] = columns.expiry(row)
    return {**found, "value": text_of(columns.values[row])}


def store_stats(vfs: Vfs, store: str) -> dict[str, Any]:
    """Return sizes and counts, for display and as JSON. Reads the manifest and the log, but no tables.

    `rows` has the rows in tables, including deletes; a key in several tables counts once for each. `log.operations` has
    those that are not in tables yet. A table that several tablets share counts for each of them, but only once in the
    total `bytes`. Raises `Corruption`, `UnsupportedFormat`, `StorageError`.
    """
    store_id = read_identity(vfs, store) or b""
    number = read_current(vfs, store)
    state, _ = read_manifest(vfs, store, number, store_id)
    tablets = [_tablet_facts(tablet, found) for tablet, found in state.tablets.items()]
    return {
        "store": store,
        "store_id": store_id.hex(),
        "opened": state.term,
        "bytes": sum(
            {m.file_name: m.size for t in state.tablets.values() for level in t.levels for m in level}.values()
        ),
        "rows": sum(tablet["rows"] for tablet in tablets),
        "tombstones": sum(tablet["tombstones"] for tablet in tablets),
        "manifest_bytes": vfs.size(filenames.manifest_path(store, number)),
        "log": _log_facts(vfs, store, state.first_segment, {n: t.flushed_version for n, t in state.tablets.items()}),
        "tablets": tablets,
    }


def _tablet_facts(number: int, tablet: TabletState) -> dict[str, Any]:
    levels = [
        {
            "level": level,
            "tables": len(metas),
            "bytes": sum(meta.size for meta in metas),
            "raw_bytes": sum(meta.raw_bytes for meta in metas),
            "rows": sum(meta.count for meta in metas),
            "tombstones": sum(meta.tombstones for meta in metas),
            "expiring": sum(meta.expiring for meta in metas),
        }
        for level, metas in enumerate(tablet.levels)
        if metas
    ]
    totals = {
        name: sum(level[name] for level in levels) for name in ("tables", "bytes", "raw_bytes", "rows", "tombstones")
    }
    named = {"tablet": number, "label": text_of(tablet.label), "records_of": tablet.records_of}
    return {**named, **totals, "levels": levels}


def _log_facts(vfs: Vfs, store: str, first: int, flushed: dict[int, int]) -> dict[str, int]:
    numbers = [number for number in segment_numbers(vfs, store) if number >= first]
    size = writes = operations = 0
    for number in numbers:
        walk = LogWalk(vfs, filenames.segment_path(store, number), decoder=ENTRY_DECODER)
        size += walk.size
        for step in walk.steps():
            for entry in step.entries if isinstance(step, WalkedGroup) else ():
                for tablet, part in split_by_tablet(as_rows(entry)).items():
                    new = clip(part, flushed.get(tablet, VERSION_MAX), VERSION_MAX)
                    writes += len(split_by_version(new)) if new.keys else 0
                    operations += len(new.keys)
    return {"segments": len(numbers), "bytes": size, "writes": writes, "operations": operations}

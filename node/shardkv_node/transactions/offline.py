"""Finds the prepare and commit records in the files of a store, for `shardkv store inspect`."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec

from shardkv.wire.frames import UNDECODABLE
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import text_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import RowsEntry, as_rows, split_by_tablet
from shardkv_node.engine.log.reader import ENTRY_DECODER
from shardkv_node.engine.rows.columns import DELETE, Columns, expand_kinds, expand_u64
from shardkv_node.engine.tables.walk import TableWalk, WalkedBlock
from shardkv_node.engine.tools.dump import KEYS_SHOWN
from shardkv_node.engine.tools.inventory import Inventory, gather
from shardkv_node.engine.tools.walk_log import LogWalk, WalkedGroup
from shardkv_node.engine.writes.hidden_keys import PREPARED, RECORD, SLOTS_MAX, is_of_transaction, slot_key
from shardkv_node.transactions.record_format import CommitRecord, PrepareRecord

_LAST_KEY = slot_key(max(PREPARED, RECORD), SLOTS_MAX - 1)


def unfinished_transactions(vfs: Vfs, store: str) -> Iterator[dict[str, Any]]:
    """Yield an item for each, as `dump` does. Damaged parts of files are skipped; `store verify` reports them."""
    inventory = gather(vfs, store)
    newest: dict[tuple[int, bytes], tuple[int, bytes | None]] = {}
    for tablet, rows in _hidden_rows(vfs, store, inventory):
        count = len(rows.keys)
        columns = rows.keys, expand_u64(rows.versions, count), expand_kinds(rows.kinds, count), rows.values
        for key, version, kind, value in zip(*columns, strict=True):
            if is_of_transaction(key) and version >= newest.get((tablet, key), (0,))[0]:
                newest[tablet, key] = version, None if kind == DELETE else value
    for (tablet, key), (_, row) in sorted(newest.items()):
        owner = inventory.tablets.get(inventory.tablets[tablet].records_of)
        where = {"tablet": tablet, "label": text_of((owner and owner.label) or b""), "slot": int.from_bytes(key[-2:])}
        if row is not None and (letter := key[-3:-2]) in (PREPARED, RECORD):
            yield {"what": "part" if letter == PREPARED else "commit record", **where, **_described(letter, row)}


def _hidden_rows(vfs: Vfs, store: str, inventory: Inventory) -> Iterator[tuple[int, Columns | RowsEntry]]:
    tablets = {number: tablet for number, tablet in inventory.tablets.items() if tablet.records_of}
    for number, tablet in tablets.items():
        for name, _ in tablet.tables:
            with closing(TableWalk(vfs, filenames.table_path(store, name))) as walk:
                for block in (step for step in walk.steps() if isinstance(step, WalkedBlock)):
                    if block.columns.keys[0] > _LAST_KEY:
                        break
                    yield number, block.columns
    for segment in inventory.segments if tablets else ():
        for step in LogWalk(vfs, filenames.segment_path(store, segment), decoder=ENTRY_DECODER).steps():
            for entry in step.entries if isinstance(step, WalkedGroup) else ():
                yield from (found for found in split_by_tablet(as_rows(entry)).items() if found[0] in tablets)


def _described(letter: bytes, row: bytes) -> dict[str, Any]:
    try:
        if letter == RECORD:
            record = msgspec.msgpack.decode(row, type=CommitRecord)
            return {"attempt": record.attempt.hex(), "other_shards": len(record.tickets)}
        participant = msgspec.msgpack.decode(row, type=PrepareRecord)
    except UNDECODABLE as error:
        return {"problem": str(error)}
    return {
        "attempt": participant.attempt.hex(),
        "home_key": text_of(participant.home_key),
        "writes": len(participant.changes.keys),
        "reads": len(participant.shared) + len(participant.expiring),
        "ranges": len(participant.ranges),
        "keys": [
            text_of(key) for key in [*participant.changes.keys, *participant.expiring, *participant.shared][:KEYS_SHOWN]
        ],
    }

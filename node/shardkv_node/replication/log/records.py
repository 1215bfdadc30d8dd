"""The format of the replication log, version 1: `<node>/replication/<number>.log`, shared by all shards.

A segment has the framing of the engine's log (engine/log/format.py) with the magic MAGIC, and so the same rules for
torn tails and damage. Each payload is a msgpack array of records, which are arrays too:

    segment     = checkpoint (group | checkpoint | end)*
    group       = [1, time_ms, version, [link*], rows]
    link        = [shard, epoch, previous:position, tablet, hidden tablet or 0]
    rows        = bytes: a msgpack array of `RowsEntry`, with the tablet numbers of the primary
    checkpoint  = [2, [[shard, local tablet, {epoch: version}, engine_min]*]]
    end         = [3, shard, local tablet, position]
    position    = [epoch, version]

A *batch* is what one group writes to one shard. Its position is (epoch of the link, version of the group).

Reasons:
  - Rows are not split by shard, so a follower logs the bytes as they came. Rows without a link do not count.
  - Files are never truncated: a batch supersedes whatever followed its previous position.
  - A checkpoint says what is durable in the engine. It has the last version of each recent epoch, so a reader can tell
    committed batches from superseded ones without reading ahead. The highest epoch gives the tablet's position.
  - A segment starts with a checkpoint of all tablets and a copy of all pending batches, so recovery reads only the
    newest one.

The numbers of the records are on disk: never change or reuse them. Add fields at the end, with a default.

Worked example: at time 5, the empty first batch of epoch 2 of shard 7, with version 9, after position (1, 8):

    91 95 01 05 09 91 95 07 02 92 01 08 03 00 c4 01 90
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from shardkv_node.engine.log.entries import RowsEntry, select_rows
from shardkv_node.engine.log.writer import StoredBytes
from shardkv_node.engine.rows.columns import shifted
from shardkv_node.engine.writes.history_rows import shifted_row

MAGIC = b"shkvrp1\n"
NO_ROWS = b"\x90"
COPIED_ROWS_BYTES_MAX = 256 * 1024
_BIN32 = b"\xc6"
"""The type of long bytes in msgpack."""

if TYPE_CHECKING:
    GroupRows = bytes | StoredBytes
    """A follower with little memory keeps large rows in a file; see spilled_groups.py."""
else:
    GroupRows = bytes


class Position(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """A place in the history of a shard. Versions rise along it, with gaps."""

    epoch: int
    version: int


ORIGIN = Position(0, 0)
"""The position of a shard that was never written to."""


class Link(msgspec.Struct, array_like=True, gc=False):
    """The place of one batch in the history of its shard."""

    shard: int
    epoch: int
    previous: Position
    tablet: int
    hidden_tablet: int


class Group(msgspec.Struct, array_like=True, tag=1, gc=False):
    """The batches of writes that a primary sequenced together."""

    time_ms: int
    version: int
    links: list[Link]
    rows: GroupRows

    def with_links(self, links: list[Link]) -> Group:
        """Return the group with only some of its batches. The other rows stay, but do not count."""
        return self if len(links) == len(self.links) else Group(self.time_ms, self.version, links, self.rows)

    def part(self, links: list[Link], shift_ms: int = 0) -> Group:
        """Return the group with only some of its batches, and their rows. `shift_ms`: added to each expiry."""
        if len(links) == len(self.links) and not shift_ms:
            return self
        rows = select_rows(decode_rows(self.rows), {number: number for number in tablets_of(links)})
        for entry in rows if shift_ms else ():
            _shift(entry, shift_ms, hidden_tablets={link.hidden_tablet for link in links})
        return Group(self.time_ms, self.version, links, encode(rows))


def _shift(rows: RowsEntry, by_ms: int, hidden_tablets: set[int]) -> None:
    """Add to the expiries of rows, and to the timers of watches among them."""
    tablets = [rows.tablets] * len(rows.keys) if isinstance(rows.tablets, int) else rows.tablets
    rows.expiries = shifted(rows.expiries, by_ms)
    rows.values = [
        shifted_row(key, value, by_ms) if tablet in hidden_tablets else value
        for tablet, key, value in zip(tablets, rows.keys, rows.values, strict=True)
    ]


class TabletPosition(msgspec.Struct, array_like=True):
    shard: int
    tablet: int
    epoch_ends: dict[int, int]
    engine_min: int = 0
    """A version that the tablet has reached in the engine (P20)."""


class Checkpoint(msgspec.Struct, array_like=True, tag=2):
    """Positions up to which tablets are durable in the engine."""

    tablets: list[TabletPosition]


class End(msgspec.Struct, array_like=True, tag=3):
    """The tablet has stopped using this log."""

    shard: int
    tablet: int
    position: Position


Record = Group | Checkpoint | End

RECORD_DECODER: msgspec.msgpack.Decoder[list[Record]] = msgspec.msgpack.Decoder(list[Record])
encode = msgspec.msgpack.Encoder().encode
_decode_rows = msgspec.msgpack.Decoder(list[RowsEntry]).decode


def decode_rows(rows: GroupRows) -> list[RowsEntry]:
    return _decode_rows(rows if isinstance(rows, bytes) else bytes(rows))


def payload_parts(record: Record) -> tuple[bytes, GroupRows]:
    """Encode a payload with one record, in two parts. The second is the rows of a large group, or empty."""
    if isinstance(record, Group) and len(record.rows) > COPIED_ROWS_BYTES_MAX:
        return head_before(record.rows, encode([msgspec.structs.replace(record, rows=b"")])), record.rows
    return encode([record]), b""


def head_before(rows: GroupRows, hollow: bytes) -> bytes:
    """Change msgpack that ends with empty rows, so that these rows can follow it instead."""
    return hollow[: -len(encode(b""))] + _BIN32 + len(rows).to_bytes(4, "big")


def hollow_of(head: bytes, rows: GroupRows) -> bytes | None:
    """Undo `head_before`. None: these rows cannot follow that head."""
    mark = head_before(rows, b"")
    return head.removesuffix(mark) + encode(b"") if head.endswith(mark) else None


def tablets_of(links: Sequence[Link]) -> list[int]:
    """Return the numbers that the rows of these batches have in their group."""
    return [number for link in links for number in (link.tablet, link.hidden_tablet) if number]

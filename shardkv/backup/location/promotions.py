"""The record with which a promoted standby tells its source to stop, in format 1.

    promoted/<id of the source>     "shardkv-promoted 1\\n" `PromotionRecord` as JSON, with bytes in base64

It is never deleted: ../following/successor.py decides whether it still counts. Readers ignore unknown fields.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from shardkv.backup.location.format import BackupDamage, MissingObject
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import unless_outage
from shardkv.errors import UnsupportedFormat

FIRST_LINE = b"shardkv-promoted 1\n"
RECORD_BYTES_MAX = 4096
WITHDRAWN = -1
"""As `changes`, it is too old for every source."""
ClusterId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z_-]{1,64}\Z")]


class PromotionRecord(msgspec.Struct, frozen=True):
    source: ClusterId
    standby: ClusterId
    changes: int
    tag: bytes
    """Both from the `MarkedRole` of the last mark that the standby has seen."""


def write_promotion(objects: Objects, record: PromotionRecord) -> None:
    data = FIRST_LINE + msgspec.json.encode(record) + b"\n"
    _decode(data, "The record of this promotion")  # the id of the source is from the location, and becomes a path
    objects.write(f"promoted/{record.source}", [data])


def withdraw_promotion(objects: Objects, source: str, standby: str) -> None:
    """Keep the record of a cluster that is a standby again from stopping a source that has not read it yet."""
    record = None
    with unless_outage():  # the source cannot read it either
        record = read_promotion(objects, source)
    if record is not None and record.standby == standby and record.changes != WITHDRAWN:
        write_promotion(objects, msgspec.structs.replace(record, changes=WITHDRAWN))


def read_promotion(objects: Objects, cluster_id: str) -> PromotionRecord | None:
    """Raises StorageError."""
    name = f"promoted/{cluster_id}"
    try:
        return _decode(objects.read_whole(name, RECORD_BYTES_MAX), f"{objects.location}/{name}")
    except MissingObject:
        return None


def _decode(data: bytes, where: str) -> PromotionRecord:
    if not data.startswith(FIRST_LINE):
        raise UnsupportedFormat(f"{where} is damaged, or has a format that this version cannot read.")
    try:
        return msgspec.json.decode(data.removeprefix(FIRST_LINE), type=PromotionRecord)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise BackupDamage(f"{where} is invalid: {error}.") from None

"""The records with which a promoted standby tells its source to stop, in format 1.

    promoted/<source>                    the newest record, which sources poll to avoid a listing
    promoted/<source>.<key>              the record of one promotion
    promoted/<source>.<key>.withdrawn    the same record, once that promotion is withdrawn
    record = "shardkv-promoted 1\\n" `PromotionRecord` as JSON, with bytes in base64

Only the first is ever replaced. So two promotions cannot hide each other, and no late write undoes a withdrawal. No
record is deleted: ../following/promotion_watch.py decides whether it still counts. Readers ignore unknown fields.
"""

import time
from math import inf
from typing import Annotated

import msgspec
from msgspec.structs import replace

from shardkv.backup.location.format import PART, BackupDamage, MissingObject
from shardkv.backup.location.objects import Objects, Outage
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.topology.promotion_lineage import Origin, PromotionClaim

PROMOTED = "promoted"
FIRST_LINE = b"shardkv-promoted 1\n"
RECORD_BYTES_MAX = 4096
WITHDRAWN = -1
"""As `changes`, it is too old for every source."""
WITHDRAWN_SUFFIX = ".withdrawn"
LIST_INTERVAL_S = 60.0
"""A listing costs as much as a write. It is needed only if the newest record was lost in a race, or is late."""
ClusterId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z_-]{1,64}\Z")]


class PromotionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    source: ClusterId
    standby: ClusterId
    changes: int
    tag: bytes
    """`changes` and `tag` come from the source's last known mark, as in an `Origin`."""
    id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{0,64}\Z")] = ""
    term: int = 0
    """`id` and `term` identify the promotion, as in its `PromotionClaim`. A record of 0.8.0 has neither."""

    @classmethod
    def of_claim(cls, claim: PromotionClaim, standby: str, origin: Origin) -> PromotionRecord:
        return cls(origin.cluster_id, standby, origin.changes, origin.tag, claim.id, claim.term)

    @property
    def key(self) -> str:
        return self.id or f"{self.standby}-{self.changes}"

    @property
    def name(self) -> str:
        return f"{PROMOTED}/{self.source}.{self.key}"


class PromotionRecords:
    """The records for one source in a location. All methods raise StorageError."""

    def __init__(self, objects: Objects, source: str) -> None:
        self._objects = objects
        self._source = source
        self._newest: PromotionRecord | None = None
        self._listed: dict[str, PromotionRecord] = {}
        self._list_at = -inf
        self.standing: list[PromotionRecord] = []
        self.withdrawn: list[PromotionRecord] = []
        """The standing and the withdrawn records are as of the last `refresh`, in the order of their terms."""
        self.problem: StorageError | None = None
        """Why they may lack a record. One that is unreadable must not hide the others."""

    def refresh(self, *, lists: bool = False) -> None:
        """Read the records again. That takes one request, unless the newest record has changed or a listing is due."""
        self.problem = None
        newest = self._try_read(f"{PROMOTED}/{self._source}")
        if lists or newest != self._newest or time.monotonic() >= self._list_at:
            self._list()
        self._newest = newest
        records = {each.key: each for each in self._listed.values()}
        ended = {each.key for name, each in self._listed.items() if name.endswith(WITHDRAWN_SUFFIX)}
        if newest is not None and newest.changes != WITHDRAWN:
            records[newest.key] = newest
        elif newest is not None and newest.id:
            records.setdefault(newest.key, newest)
            ended.add(newest.key)
        elif newest is not None:  # withdrawn by 0.8.0, which has overwritten a part of the key
            ended |= {key for key, each in records.items() if not each.id and each.standby == newest.standby}
            records[newest.key] = newest
            ended.add(newest.key)
        ordered = sorted(records.values(), key=lambda each: (each.term, each.key))
        self.standing = [each for each in ordered if each.key not in ended]
        self.withdrawn = [each for each in ordered if each.key in ended]

    def _list(self) -> None:
        try:
            names = sorted(self._objects.sizes(PROMOTED))
        except StorageError as error:
            self.problem = error
            return
        self._list_at = time.monotonic() + LIST_INTERVAL_S
        for name in names:
            is_own = name.startswith(f"{PROMOTED}/{self._source}.") and not name.endswith(PART)
            if is_own and name not in self._listed and (record := self._try_read(name)):
                self._listed[name] = record

    def _try_read(self, name: str) -> PromotionRecord | None:
        try:
            record = _read(self._objects, name)
        except Outage:
            raise
        except StorageError as error:
            self.problem = error
            return None
        return record if record is not None and record.source == self._source else None

    def add(self, record: PromotionRecord) -> None:
        """Store a record, and refresh. Of two promotions at the same time, at least one then sees the other."""
        self.refresh(lists=True)
        for other in self.standing:
            if other.name not in self._listed:  # 0.8.0 writes only the object that is replaced below
                _write(self._objects, other.name, other)
        _write(self._objects, record.name, record)
        _write(self._objects, f"{PROMOTED}/{self._source}", record)
        self.refresh(lists=True)

    def withdraw(self, record: PromotionRecord) -> None:
        """Keep a promotion from stopping a source that has not read it yet. Its record need not exist."""
        self.refresh(lists=True)
        _write(self._objects, record.name + WITHDRAWN_SUFFIX, record)
        last = self._newest  # a source that finds it unchanged would learn of the withdrawal only with its next listing
        is_free = self.problem is None and (last is None or (last.changes == WITHDRAWN and bool(last.id)))
        if is_free or (last is not None and last.key == record.key):
            others = [each for each in self.standing if each.key != record.key]
            newest = others[-1] if others else replace(record, changes=WITHDRAWN)
            _write(self._objects, f"{PROMOTED}/{self._source}", newest)


def is_withdrawn(objects: Objects, record: PromotionRecord) -> bool:
    """Raises StorageError."""
    _encode(record)
    return _read(objects, record.name + WITHDRAWN_SUFFIX) is not None


def _write(objects: Objects, name: str, record: PromotionRecord) -> None:
    objects.write(name, [_encode(record)])


def _encode(record: PromotionRecord) -> bytes:
    """Encode a record, and check its ids: they may come from a location, and become a path."""
    data = FIRST_LINE + msgspec.json.encode(record) + b"\n"
    _decode(data, "The record of this promotion")
    return data


def _read(objects: Objects, name: str) -> PromotionRecord | None:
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

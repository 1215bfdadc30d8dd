"""Results of any size. One that fits into a value is stored as it is, and a larger one in pieces.

Stored format 1:

    KEY                         the result, or MAGIC and a `PieceList` as JSON
    ROOTpiece:{HASH}:TOKEN:N    its piece N, from 0. HASH is the XXH3-64 of KEY in hex. TOKEN is new for each write

Invariants: a key gets its list only while all the pieces exist, and the same commit deletes all its other pieces, also
those of a writer that has died. Pieces expire just after their list.
"""

import logging
import secrets
from collections.abc import Callable
from contextlib import suppress

import msgspec
from xxhash import xxh3_64_hexdigest

from shardkv.base.log_events import event
from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.outages import OUTAGES, storage_as_outage
from shardkv.errors import BatchTooLarge, ConditionFailed, UnsupportedFormat, ValueTooLarge

log = logging.getLogger(__name__)

FORMAT = 1
MAGIC = b"\x00shardkv-pieces\x00"
"""No serializer of Celery starts a record like this."""
PIECE_BYTES = 1 << 20
"""Far below the limit of a value, so that a piece does not hold up the other writes of its node."""
UPLOAD_MARGIN_S = 3600.0
"""Added to the TTL of pieces until their list is stored, since the list's TTL starts later."""

TOO_LARGE = (ValueTooLarge, BatchTooLarge)
"""A batch refuses a value that exceeds a whole frame with the second."""


class PieceList(msgspec.Struct, frozen=True):
    format: int
    token: str = ""
    count: int = 0


class PieceUpload(msgspec.Struct, frozen=True):
    """Pieces that no key refers to yet."""

    stored: bytes
    """The value that refers to them."""
    versions: dict[bytes, int]


class ResultValues:
    """Reads and writes keys whose pieces are under `root`."""

    def __init__(self, db: Client[bytes], root: str) -> None:
        self._db = db
        self.prefix = f"{root}piece:"

    def get(self, key: bytes) -> bytes | None:
        return self.expand(key, self._db.get(key))

    def expand(self, key: bytes, stored: bytes | None) -> bytes | None:
        """Return the result for which `stored`, the value of `key`, stands."""
        while stored is not None and stored.startswith(MAGIC):
            pieces = [self._db.get(piece_key) for piece_key in self._piece_keys(key, _to_list(key, stored))]
            if None not in pieces:
                return b"".join(filter(None, pieces))
            earlier = stored
            stored = self._db.get(key)  # it was replaced or has expired during the reads
            if stored == earlier:
                log.warning(event("result_incomplete", key=key, reason="A piece was deleted or evicted."))
                return None
        return stored

    def put(
        self, key: bytes, data: bytes | str, ttl: float | None, is_final: Callable[[bytes], bool] | None = None
    ) -> None:
        """Store a result, unless `is_final` is true for the present one."""
        if ttl is not None:  # the pieces of a dead writer expire, so there is no need to look for them
            with suppress(ConditionFailed, *TOO_LARGE):
                self._db.put(key, data, ttl=ttl, if_absent=True)  # most tasks store one small state
                return
        while True:
            stored, version = self._db.get(key, (None, 0), with_version=True)
            if is_final is not None and (present := self.expand(key, stored)) is not None and is_final(present):
                return
            with suppress(ConditionFailed):
                self._replace(key, version, data, ttl)
                return

    def delete(self, key: bytes) -> None:
        while True:
            _, version = self._db.get(key, (None, 0), with_version=True)
            with suppress(ConditionFailed):
                self._commit(key, None, None, {key: version})
                return

    def upload(
        self, key: bytes, data: bytes | str, ttl: float | None, refusal: ValueTooLarge | BatchTooLarge
    ) -> PieceUpload:
        """Store the pieces of a result that was refused as one value."""
        whole = data.encode() if isinstance(data, str) else data
        limit = refusal.detail.get("limit") if isinstance(refusal, ValueTooLarge) else None
        size = min(PIECE_BYTES, limit or PIECE_BYTES)
        starts = range(0, len(whole), size)
        piece_list = PieceList(FORMAT, token=secrets.token_hex(8), count=len(starts))
        versions = {
            piece_key: self._db.put(piece_key, whole[start : start + size], ttl=ttl)
            for piece_key, start in zip(self._piece_keys(key, piece_list), starts, strict=True)
        }
        return PieceUpload(stored=MAGIC + msgspec.json.encode(piece_list), versions=versions)

    def _replace(self, key: bytes, version: int, data: bytes | str, ttl: float | None) -> None:
        try:
            self._commit(key, data, ttl, {key: version})
            return
        except TOO_LARGE as refusal:
            upload = self.upload(key, data, None if ttl is None else ttl + UPLOAD_MARGIN_S, refusal)
        try:
            self._commit(key, upload.stored, ttl, {key: version} | upload.versions)
        except ConditionFailed:
            self._db.delete_many(upload.versions)
            raise
        if ttl is not None:
            with suppress(*OUTAGES), storage_as_outage():  # the result is stored, and its pieces only expire later
                for piece_key in upload.versions:
                    self._db.expire(piece_key, ttl)

    def _commit(self, key: bytes, stored: bytes | str | None, ttl: float | None, versions: dict[bytes, int]) -> None:
        """Put or delete `key` if `versions` still hold, and delete its pieces that are not among them."""
        pieces = list(self._db.scan(prefix=self._prefix_of(key), keys_only=True))
        with self._db.batch(if_versions=versions) as batch:
            if stored is None:
                batch.delete(key)
            else:
                batch.put(key, stored, ttl=ttl)
            for piece_key in pieces:
                if piece_key not in versions:
                    batch.delete(piece_key)

    def _prefix_of(self, key: bytes) -> str:
        return f"{self.prefix}{{{xxh3_64_hexdigest(key)}}}:"

    def _piece_keys(self, key: bytes, piece_list: PieceList) -> list[bytes]:
        return [f"{self._prefix_of(key)}{piece_list.token}:{number}".encode() for number in range(piece_list.count)]


def _to_list(key: bytes, stored: bytes) -> PieceList:
    piece_list = msgspec.json.decode(stored.removeprefix(MAGIC), type=PieceList)
    if piece_list.format != FORMAT:
        raise UnsupportedFormat(
            f"The result {key!r} has format {piece_list.format}, but this release reads only format {FORMAT}.",
            hint="Upgrade shardkv in this program.",
        )
    return piece_list

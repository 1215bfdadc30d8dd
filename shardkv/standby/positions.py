"""`Positions`: the row in which a standby stores how far it is (Y3). It is a msgpack map, in format 1.

A new field needs a default. tests/shardkv/standby/test_formats.py has a golden copy.
"""

from __future__ import annotations

import msgspec

from shardkv.backup.cut import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of, identity_of
from shardkv.backup.location.changes_format import Identity, MarkedRole
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.topology.role import SUMMARY_ROW, StandbySummary
from shardkv.topology.view import Topology

FORMAT = 1
POSITIONS_ROW = b"{standby}positions"


class KeyspacePosition(msgspec.Struct, omit_defaults=True):
    """Marks are named by their objects in the location."""

    mark: str = ""
    """The moment that the keyspace has. Empty: none."""
    taken_ms: int = 0
    """The last time at which the source was known to be as in that mark."""
    identity: Identity = (0, 0)
    """Of the standby's keyspace. With another one, it was replaced or has lost data."""
    goal: str = ""
    """It may have some of the changes up to this mark."""
    copy: str = ""
    """A restore of this mark may replace it."""


class Positions(msgspec.Struct, omit_defaults=True):
    format: int
    keyspaces: dict[str, KeyspacePosition] = {}
    steps: int = 0
    """As in the summary."""
    is_complete: bool = False
    """Whether it has had all keyspaces once."""
    source_ms: int = 0
    """The time of the newest mark, which the next three fields are from."""
    source_role: MarkedRole = MarkedRole()
    existing: list[str] = []
    term: int = 0
    caches: list[str] = []
    """Those that came from the source."""
    dropped: dict[str, int] = {}
    """The series of deleted keyspaces, with their last times. They do not count for a new keyspace of that name."""

    @classmethod
    def decode(cls, row: bytes | None) -> Positions:
        try:
            positions = cls(FORMAT) if row is None else msgspec.msgpack.decode(row, type=cls)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise StorageError(f"The positions of this standby are invalid: {error}.") from None
        if positions.format > FORMAT:
            raise UnsupportedFormat(
                "A later version has stored the positions of this standby.", hint="Upgrade shardkv."
            )
        return positions

    @property
    def taken_ms(self) -> int:
        return min((each.taken_ms for each in self.keyspaces.values() if each.taken_ms), default=self.source_ms)

    def between(self, topology: Topology) -> list[str]:
        """Return the keyspaces that are not known to be at a whole moment."""
        settled = {
            name
            for name, each in self.keyspaces.items()
            if each.mark and not each.goal and each.identity == own_identity(topology, name)
        }
        return [name for name in saved_keyspaces(topology) if name not in settled]

    def rows(self, topology: Topology) -> dict[bytes, bytes]:
        copying = sorted(name for name, each in self.keyspaces.items() if each.copy)
        summary = StandbySummary(
            self.steps,
            self.between(topology),
            copying,
            self.taken_ms if self.is_complete else 0,
            has_source_yielded=self.source_role.follows == cluster_id_of(topology),
        )
        return {POSITIONS_ROW: msgspec.msgpack.encode(self), SUMMARY_ROW: msgspec.msgpack.encode(summary)}


def own_identity(topology: Topology, keyspace: str) -> Identity:
    return identity_of(topology, keyspace) if keyspace in topology.keyspaces else (0, 0)

"""`Positions`: the row in which a standby stores how far it is (Y3). It is a msgpack map, in format 1.

A new field needs a default. tests/shardkv/standby/test_formats.py has a golden copy.
"""

from itertools import takewhile

import msgspec

from shardkv.backup.consistent_snapshot import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of, identity_of
from shardkv.backup.location.changes_format import Identity, RecordedRole
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.topology.promotion_lineage import Origin, Upstream
from shardkv.topology.role import SUMMARY_ROW, EarlyExpiry, RoleDocument, StandbySummary
from shardkv.topology.start_history import KnownStarts
from shardkv.topology.view import Topology

FORMAT = 1
POSITIONS_ROW = b"{standby}positions"


class KeyspacePosition(msgspec.Struct, omit_defaults=True):
    """Restore points are named by their objects in the location."""

    point: str = msgspec.field(default="", name="mark")
    """The moment that the keyspace has. Empty: none."""
    taken_ms: int = 0
    """The last time at which the source was known to be as in that restore point."""
    identity: Identity = (0, 0)
    """The identity of the standby's keyspace. With another one, it was replaced or has lost data."""
    goal: str = ""
    """The keyspace may have some of the changes up to this restore point."""
    copy: str = ""
    """A restore of this restore point may replace it."""
    revision: int = 0
    """The revision of the source's metadata at the restore point that the keyspace has."""
    expiries: tuple[int, int] | None = None
    """The first and the last expiry that its keys may have. (0, 0): they have none. None: unknown."""
    early_ms: int = 0
    """By how much a clock has expired its keys too early (Y13)."""
    replicas: int = 0
    """The number that it should have, if it was copied with fewer since nodes were down."""
    is_undone: bool = False
    """Whether the source has lost changes of the series of `point` (Y20). It outlasts a `prune` of that series."""

    def may_expire_after(self, start_ms: int) -> bool:
        return self.expiries is None or self.expiries[1] > start_ms

    def may_expire_between(self, start_ms: int, end_ms: int) -> bool:
        return self.may_expire_after(start_ms) and (self.expiries is None or self.expiries[0] <= end_ms)

    def note_expiries(self, first_ms: int, last_ms: int) -> None:
        """Widen `expiries`. Those that had passed at the time of its data no longer count."""
        if self.expiries is not None and last_ms:
            first, last = self.expiries if self.may_expire_after(self.taken_ms) else (first_ms, last_ms)
            self.expiries = min(first, first_ms), max(last, last_ms)


class Positions(msgspec.Struct, omit_defaults=True):
    format: int
    keyspaces: dict[str, KeyspacePosition] = {}
    steps: int = 0
    """Rises before the data of a keyspace leaves its moment. The summary repeats it."""
    is_complete: bool = False
    """Whether it has had all keyspaces once."""
    source_ms: int = 0
    """The time of the newest restore point, which the next three fields are from."""
    source_role: RecordedRole = RecordedRole()
    existing: list[str] = []
    term: int = 0
    caches: list[str] = []
    """The caches that came from the source."""
    dropped: dict[str, int] = {}
    """The series of deleted keyspaces, with their last times. They do not count for a new keyspace of that name."""
    revision: int = 0
    """The revision of the source's metadata at the newest restore point."""
    early: EarlyExpiry | None = None
    is_held: bool = False
    """Whether it keeps its data, since its source is a standby that is rehearsing or has no complete copy."""
    paused_for: str = ""
    """Why it keeps its data until the operator decides (Y18). It is then held too."""
    starts: KnownStarts | None = None
    """The starts of the source's nodes, as in the newest restore point."""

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

    @property
    def followed(self) -> list[str]:
        """The keyspaces of the source whose changes its `follow` stores."""
        chosen = self.source_role.chosen
        return [name for name in self.existing if chosen is None or name in chosen]

    def upstream(self, own_id: str, role: RoleDocument) -> Upstream:
        """Return what the standby with this id and role would take over."""
        source = self.source_role
        further = source.upstream or Upstream([Origin(source.follows)] if source.follows else [])
        origins = {role.peer: Origin(role.peer, role.location, source.changes, source.tag)}
        for origin in takewhile(lambda each: each.cluster_id != own_id, further.origins):  # a switch makes a circle
            origins.setdefault(origin.cluster_id, origin)
        term = max(self.term, further.term)
        ancestors = sorted({*origins, *source.ancestors, *further.ancestors})
        known = [source.taken_over, further.taken_over, {role.peer: source.term_min} if source.state else {}]
        # 0.8.0 keeps no terms of ancestors. But theirs were no higher than those of the data that came from them.
        taken_over = {name: max((each[name] for each in known if name in each), default=term) for name in ancestors}
        taken_over[role.peer] = max(taken_over[role.peer], role.taken_over.get(role.peer, 0))  # from a switch
        state = "rehearsal" if source.is_rehearsal else source.state
        settled = [*dict.fromkeys([*further.settled, *source.settled])]
        state = further.state if len(origins) > 1 else state
        tested = sorted({*source.tested} - {*ancestors})
        return Upstream([*origins.values()], state, term, ancestors, taken_over, settled, tested)

    def between(self, topology: Topology) -> list[str]:
        """Return the keyspaces that are not known to be at a whole moment."""
        if topology.role.is_rehearsal:  # the operator has accepted whatever the test has done to them
            return [name for name in saved_keyspaces(topology) if name in self.keyspaces and self.keyspaces[name].goal]
        settled = {
            name
            for name, each in self.keyspaces.items()
            if each.point and not each.goal and each.identity == own_identity(topology, name)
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
            upstream=self.upstream(cluster_id_of(topology), topology.role),
            unfollowed=sorted({*self.existing} - {*self.followed}),
            early=self.early,
            is_held=self.is_held,
            paused_for=self.paused_for,
        )
        return {POSITIONS_ROW: msgspec.msgpack.encode(self), SUMMARY_ROW: msgspec.msgpack.encode(summary)}


def own_identity(topology: Topology, keyspace: str) -> Identity:
    return identity_of(topology, keyspace) if keyspace in topology.keyspaces else (0, 0)

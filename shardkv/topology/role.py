"""The role of a cluster among sites, and what a standby says about its data. shardkv/standby/STANDBY.md has the rules.

    writable -> frozen -> standby -> writable       `standby create` or `switch`; then `promote` or `switch`
    standby -> writable                             `standby cancel`, before its first copy is complete
    writable -> superseded -> frozen, or writable   its standby was promoted, or `standby stop-writes`

All documents are stored formats: a new field needs a default.
"""

from typing import Literal

import msgspec

from shardkv.errors import ReadOnly
from shardkv.topology.promotion_lineage import SUCCESSOR, PromotionClaim, Rival, Upstream, is_taken_over
from shardkv.wire.messages import Lineage

RoleState = Literal["writable", "frozen", "standby", "superseded"]
WRITER_BYTES = 12
WRITER_MARK = b"\xffsole"
"""How the id of each `writer` starts, so that a writable cluster can tell an ended one from a program."""
SUMMARY_ROW = b"{standby}summary"
AGE_ROW = SUMMARY_ROW + b" age"
"""This key follows that of the summary, so one scan reads both."""
RIVALS_KEPT = 16
SETTLED_KEPT = 4 * RIVALS_KEPT


class RoleDocument(msgspec.Struct, frozen=True, omit_defaults=True):
    """Who may write to a cluster. One that has never met a standby has no such document, and is writable."""

    state: RoleState = "writable"
    changes: int = 0
    """How often it was set. Metadata with a lower number is outdated."""
    writer: bytes = b""
    """Unless it is writable: how the write ids of the only client that may write start. Empty: there is none."""
    peer: str = ""
    """The id of the cluster that takes the writes instead, or is about to. A rehearsal keeps this field and the next
    two, in case it becomes a real promotion. Empty in a superseded cluster: it was stopped by hand."""
    location: str = ""
    """The location of the peer's changes."""
    keyspace: str = ""
    """The keyspace that has the positions of a standby."""
    followed_into: list[str] = []
    """The locations in which `backup follow` has stored this cluster as a standby, or since its promotion."""
    is_switching: bool = False
    since: int = 0
    """The `changes` from which its points count. By the rule of 0.8.0, a standby that has seen only earlier ones cannot
    supersede it."""
    term_min: int = 0
    """The term with which it last took over from another cluster."""
    ancestors: list[str] = []
    """The clusters whose place it has taken, also indirectly."""
    is_rehearsal: bool = False
    """In a standby: it still has the writes of a rehearsal, whose real promotion was interrupted."""
    was_source: bool = False
    """Whether programs may know its id from a time before it became a standby."""
    users: list[str] = []
    """The users that it has in common with a source. As a standby, it removes those that its source no longer has."""
    promotion: PromotionClaim | None = None
    """The cluster's promotion, unless it has been a standby since. 0.8.0 drops this field and the next ones."""
    taken_over: dict[str, int] = {}
    """By ancestor: a term that is at least that of the promotions that this cluster has taken over from."""
    settled: list[str] = []
    """The promotions that it was reopened from, or has seen withdrawn."""
    rivals: list[Rival] = []
    rehearsed_source: str = ""
    """The `peer` of a rehearsal that still has its positions. That field changes if its writes are stopped."""
    known_since: tuple[int, int] = (0, 0)
    """The last `since` that a release after 0.8.0 has set, and the `since_by_old_rule` of that time."""
    emptied: int = 0
    """The `changes` at which `standby create` last deleted its data. 0.9.0 drops this field and the next one."""
    tested: list[str] = []
    """The clusters whose data it has through the rehearsal of another cluster. It does not replace them."""

    @property
    def since_by_old_rule(self) -> int:
        """The last `since` that 0.8.0 has set. It has not recorded which promotions it meant to end with that."""
        known, earlier = self.known_since
        return earlier if known == self.since else self.since

    def with_new_since(self) -> RoleDocument:
        """Return the role that ends all promotions of 0.8.0 so far, once it is stored."""
        since = self.changes + 1
        return msgspec.structs.replace(self, since=since, known_since=(since, self.since_by_old_rule))

    @property
    def is_stopped_by_hand(self) -> bool:
        return self.state == "superseded" and not self.peer

    @property
    def may_be_superseded(self) -> bool:
        """Whether it takes writes, or could again without accepting a promotion."""
        return self.is_writable or self.is_stopped_by_hand or (self.state == "frozen" and self.is_switching)

    @property
    def current_rivals(self) -> list[Rival]:
        """The rivals that this cluster has not taken over from."""
        return [each for each in self.rivals if not is_taken_over(self.taken_over, each.cluster_id, each.term)]

    def lacks_location(self, location: str) -> bool:
        """Return whether a location of its `backup follow` must be added to `followed_into`."""
        return bool(self.keyspace or self.promotion) and location not in self.followed_into

    @property
    def promotion_locations(self) -> list[str]:
        """The cluster's own locations whose restore points may show its promotion."""
        return [] if self.promotion is None else [*dict.fromkeys([*self.promotion.shown_in, *self.followed_into])]

    def successors(self, upstream: Upstream) -> list[Rival]:
        """Return the promotions that would stop a standby once it takes writes."""
        origins, settled = {each.cluster_id for each in upstream.origins}, {*self.settled, *upstream.settled}
        return [
            each
            for each in self.rivals
            if each.evidence == SUCCESSOR and each.term and each.promotion not in settled
            if not is_taken_over(upstream.taken_over, each.cluster_id, each.term) and each.cluster_id not in origins
        ]

    @property
    def is_writable(self) -> bool:
        return self.state == "writable"

    @property
    def is_standby(self) -> bool:
        return self.state == "standby"

    @property
    def lineage(self) -> Lineage | None:
        term = self.term_min if self.ancestors else 0
        return (
            Lineage(self.is_writable, self.is_rehearsal, self.was_source, self.ancestors, term)
            if self.changes
            else None
        )

    def refusal(self, what: str = "writes") -> ReadOnly:
        """Return the error for something that only a writable cluster does."""
        hint = "Connect to that cluster."
        if self.is_stopped_by_hand:
            reason, hint = "an operator has stopped its writes", "To undo that, run `shardkv standby resume-writes`."
        elif self.state == "superseded":
            reason = f"its standby, cluster {self.peer}, was promoted"
        elif self.is_standby:
            reason = f"it is a standby of cluster {self.peer}"
        elif not self.peer:
            reason, hint = "a node cannot store its new role", "See `shardkv cluster status`."
        else:
            reason = f"it is becoming a standby of cluster {self.peer}"
            hint = "Retry in a moment. If it lasts, see `shardkv cluster status`."
        detail = {"role": self.state, "cluster_id": self.peer}
        return ReadOnly(f"This cluster is read-only, and takes no {what}: {reason}.", detail=detail, hint=hint)

    def check_transactions(self) -> None:
        """Raise ReadOnly on a standby, where even a transaction that only reads could see half a moment (Y4)."""
        if self.is_standby:
            error = self.refusal("transactions")
            error.hint = "Connect to that cluster, or read from a snapshot."
            raise error


NO_ROLE = RoleDocument()


class EarlyExpiry(msgspec.Struct, frozen=True):
    """The keyspaces in which a standby may have expired keys that its source still has (Y13)."""

    keyspaces: list[str]
    lead_ms: int
    """How far the expiry clock was ahead."""
    is_proven: bool
    """False: a location that delivers late, or a wrong clock at the source, would look the same."""


class StandbySummary(msgspec.Struct, frozen=True):
    """The row SUMMARY_ROW. It changes in one write with the positions."""

    steps: int = 0
    """Rises before the data of a keyspace leaves its moment."""
    between: list[str] = []
    """The keyspaces that may have half a moment."""
    copying: list[str] = []
    """The keyspaces that are being copied from a backup."""
    taken_ms: int = 0
    """The source's time of the keyspace that is furthest behind. 0: the first copy is not complete."""
    has_source_yielded: bool = False
    """Whether the source is a standby of this cluster."""
    upstream: Upstream | None = None
    """None: 0.8.0 has written or read the summary."""
    unfollowed: list[str] = []
    """The keyspaces of the source that its `follow` leaves out."""
    early: EarlyExpiry | None = None
    is_held: bool = False
    paused_for: str = ""
    """`is_held` and `paused_for` are copies of the applier's `Positions`."""
    age_ms: int | None = None
    """Not stored: its reader adds this from AGE_ROW. None: unknown."""


class StandbyAge(msgspec.Struct, frozen=True):
    """The row AGE_ROW. It expires with the lease of the applier."""

    age_ms: int | None
    """At most this old was the data, by the applier's own count of time (Y12). None: unknown."""
    at_ms: int
    """When, by the wall clock of the applier."""

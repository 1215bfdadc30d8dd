"""The role of a cluster among sites, and what a standby says about its data. shardkv/standby/STANDBY.md has the rules.

    writable -> frozen -> standby -> writable       `standby create` or `switch`; then `promote` or `switch`
    writable -> superseded -> frozen, or writable   its standby was promoted

Both documents are stored formats: a new field needs a default.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from shardkv.errors import ReadOnly
from shardkv.wire.messages import Lineage

RoleState = Literal["writable", "frozen", "standby", "superseded"]
WRITER_BYTES = 12
SUMMARY_ROW = b"{standby}summary"


class RoleDocument(msgspec.Struct, frozen=True, omit_defaults=True):
    """Who may write to a cluster. One that has never met a standby has no such document, and is writable."""

    state: RoleState = "writable"
    changes: int = 0
    """How often it was set. Metadata with a lower number is outdated."""
    writer: bytes = b""
    """Unless it is writable: how the write ids of the only client that may write start. Empty: there is none."""
    peer: str = ""
    """Unless it is writable: the id of the cluster that takes the writes instead, or is about to."""
    location: str = ""
    """The location of the peer's changes."""
    keyspace: str = ""
    """The keyspace that has the positions of a standby."""
    followed_into: list[str] = []
    """The locations in which `backup follow` has stored this standby."""
    is_switching: bool = False
    since: int = 0
    """The `changes` from which its marks count. A standby that has seen only earlier ones cannot supersede it."""
    term_min: int = 0
    """The term with which it last took over from another cluster."""
    ancestors: list[str] = []
    """The clusters whose place it has taken, also indirectly."""
    is_rehearsal: bool = False
    was_source: bool = False
    """Whether programs may know its id from a time before it became a standby."""
    users: list[str] = []
    """Those that it has in common with a source. As a standby, it removes each one that its source no longer has."""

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
        if self.state == "superseded":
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


class StandbySummary(msgspec.Struct, frozen=True):
    """The row SUMMARY_ROW. It changes in one write with the positions."""

    steps: int = 0
    """Rises before the data of a keyspace leaves its moment."""
    between: list[str] = []
    """The keyspaces that may have half a moment."""
    copying: list[str] = []
    """Those that are being copied from a backup."""
    taken_ms: int = 0
    """The source's time of the keyspace that is furthest behind. 0: the first copy is not complete."""
    has_source_yielded: bool = False
    """Whether the source is a standby of this cluster."""

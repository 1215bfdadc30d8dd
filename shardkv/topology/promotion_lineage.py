"""What a cluster stores about promotions and other sites (Y7 and Y11 of shardkv/standby/STANDBY.md).

These are parts of its role and of its restore points, and so stored formats: a new field needs a default.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """A cluster whose data a standby has: its source, or a source of that."""

    cluster_id: str
    location: str = ""
    """Where it stores its changes. Empty: unknown."""
    changes: int = 0
    tag: bytes = b""
    """`changes` and `tag` are from the role in its last known point. A source of 0.8.0 judges a record by them."""


class Upstream(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a standby takes over with a promotion."""

    origins: list[Origin] = []
    """The clusters whose data the standby has, starting with its source."""
    state: str = ""
    """The role of the last origin, or `rehearsal`. Empty: unknown."""
    term: int = 0
    """The highest store term of the origins."""
    ancestors: list[str] = []
    taken_over: dict[str, int] = {}
    settled: list[str] = []
    """`ancestors`, `taken_over` and `settled` are as in a `RoleDocument`, and include the origins themselves."""
    tested: list[str] = []
    """The clusters from which its data stems only through a rehearsal, as in a `RoleDocument`."""


class PromotionClaim(msgspec.Struct, frozen=True, omit_defaults=True):
    """A real promotion or a switch, as the promoted cluster keeps it."""

    id: str
    term: int
    """Above every `term_min` that the cluster has had before."""
    origins: list[Origin]
    """The clusters that it replaces."""
    untold: list[str] = []
    """The origins that may have no record of it."""
    stops: bool = True
    """False after `--without-location`, until the operator repeats `promote`."""
    is_dismissed: bool = False
    """Whether the operator wants no more warnings about `untold` and `unseen`."""
    unseen: list[str] = []
    """The first source, until a new restore point has shown it read-only."""
    is_switch: bool = False
    """Whether its source has become its standby. The record then stops only a source that is put back."""
    shown_in: list[str] = []
    """The cluster's earlier `followed_into`, which `create` and a switch reset even if they then fail."""

    def origin(self, cluster_id: str) -> Origin | None:
        return next((each for each in self.origins if each.cluster_id == cluster_id), None)

    def with_stopped(self, cluster_id: str, *, is_told: bool) -> PromotionClaim:
        """Return the claim after an origin was seen read-only."""
        untold = [each for each in self.untold if each != cluster_id or not is_told]
        unseen = [each for each in self.unseen if each != cluster_id]
        return replace(self, untold=untold, unseen=unseen)


SUCCESSOR = "successor"
"""The rival's promotion has replaced this cluster."""
SIBLING = "sibling"
"""The rival's promotion has replaced the same source as that of this cluster."""
IGNORED = "ignored"
"""The rival's promotion names this cluster, but the rule of 0.8.0 applies, and ignores it."""
SEEN = "seen"
"""The rival's restore points have shown it writable."""


class Rival(msgspec.Struct, frozen=True, omit_defaults=True):
    """A conflicting primary site: another cluster that takes writes, or may."""

    cluster_id: str
    evidence: str
    """One of the four constants above."""
    promotion: str = ""
    """The id of its promotion. Empty for SEEN."""
    term: int = 0
    """The term of its promotion. 0: it was made by 0.8.0."""
    is_writable: bool = True
    """False once its restore points have shown it read-only."""
    is_dismissed: bool = False

    @property
    def key(self) -> tuple[str, str]:
        return self.cluster_id, self.promotion


def is_taken_over(taken_over: Mapping[str, int], cluster_id: str, term: int) -> bool:
    """Return whether the promotion with this term is among those that a cluster has taken over from."""
    return 0 < term <= taken_over.get(cluster_id, 0)

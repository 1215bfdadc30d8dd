"""`FeatureGate`: keeps transactions, watches and drops off until every registered process knows them. Pure.

Invariant: a feature that is enabled stays so. From then on the process talks to no node or router that lacks it
(`Identity.required_features`): an earlier primary would ignore locks, and write without recording its changes.
"""

from collections.abc import Callable

from shardkv.control.planning.placement import outdated_processes, upgrade_hint
from shardkv.errors import InvalidArgument, UnavailableError
from shardkv.topology.documents import DROP_COUNTER
from shardkv.topology.remedies import refusal
from shardkv.topology.view import Topology
from shardkv.wire.features import DROPS, STANDBY, TRANSACTIONS, WATCH

GATED = {TRANSACTIONS: "transactions and snapshots", WATCH: "watches", DROPS: "drops of ranges", STANDBY: "standbys"}


class FeatureGate:
    """The features that one process may use. `on_enabled` gets their bits before they are used, and may raise."""

    def __init__(self, enabled: int = 0, on_enabled: Callable[[int], None] = lambda features: None) -> None:
        self.enabled = enabled
        self._on_enabled = on_enabled
        self._topology = Topology()

    def update(self, topology: Topology) -> None:
        """Enable the features that all processes of a topology have. It must have a node."""
        self._topology = topology
        # D8: earlier releases may join a cluster until its first drop.
        wanted = [feature for feature in GATED if feature != DROPS or DROP_COUNTER in topology.counters]
        wanted = [feature for feature in wanted if feature != STANDBY or topology.role.changes]
        new = sum(
            feature
            for feature in wanted
            if not self.enabled & feature and topology.members and not outdated_processes(topology, feature)
        )
        if new:
            self._on_enabled(self.enabled | new)
            self.enabled |= new

    def require(self, feature: int) -> None:
        """Raise InvalidArgument, with the names of the processes to upgrade, unless a feature is enabled."""
        if self.enabled & feature:
            return
        self.require_of_all(feature, GATED[feature])
        raise UnavailableError(f"This process has not enabled {GATED[feature]} yet.")

    def require_of_all(self, feature: int, name: str) -> None:
        """Raise the same error if a process lacks a feature now. That is enough for one that stores nothing new."""
        if names := outdated_processes(self._topology, feature):
            message = f"These processes run a version without {name}: {', '.join(names)}."
            raise refusal(InvalidArgument, message, upgrade_hint(self._topology, feature), detail={"processes": names})

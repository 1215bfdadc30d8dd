"""`LeaseSetting`: turns the read leases of a running node on and off.

Invariant: while a lease that this node has granted may be running, `node.json` says so (L4). The next start then waits
for its end, whatever the configuration and the cluster's setting say by then.
"""

import logging
from contextlib import suppress
from typing import Any

from shardkv.errors import StorageError
from shardkv.servers.config import READ_LEASE_MS_MAX, NodeSection
from shardkv.topology.view import Topology
from shardkv_node.replication.core.read_leases import Leases
from shardkv_node.state_files import NodeIdentity

log = logging.getLogger(__name__)


class LeaseSetting:
    """A node's own `read_lease_ms`, or else the cluster's `read_leases`. `given`: as in `Config`."""

    def __init__(self, leases: Leases, identity: NodeIdentity, settings: NodeSection, given: frozenset[str]) -> None:
        self._leases = leases
        self._identity = identity
        is_own = settings.read_lease_ms or "node.read_lease_ms" in given
        self._own_ms = settings.read_lease_ms if is_own else None
        if identity.file.grants_leases:
            leases.honor_previous_start()

    def follow(self, topology: Topology) -> None:
        """Apply the setting of a view. Call it periodically too, since the file may have to wait."""
        leases, identity = self._leases, self._identity
        length_ms = self._own_ms
        if length_ms is None:
            length_ms = READ_LEASE_MS_MAX if topology.settings.read_leases else 0
        if length_ms != leases.length_ms:
            log.info("read_leases_changed length_ms=%d", length_ms)
            leases.set_length(length_ms)
        with suppress(StorageError):  # on a full disk, the node grants none, and reads are confirmed as usual
            if length_ms and identity.has_replication_log and not leases.may_grant:
                identity.note_leases(grants=True)
                leases.may_grant = True
            elif not length_ms and identity.file.grants_leases and not leases.has_promises():
                leases.may_grant = False
                identity.note_leases(grants=False)

    def status(self) -> dict[str, Any]:
        return {"read_lease_ms": self._own_ms or self._leases.length_ms, "has_own_lease": self._own_ms is not None}

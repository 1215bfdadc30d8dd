"""`ClusterBond`: decides which cluster a client uses, from the hellos of routers. It does no I/O.

    the cluster was chosen by      a router of another cluster is accepted
    its id, or a running command   never
    its folder                     if that is now the cluster of the folder
    its addresses                  if all addresses answer as that one cluster

Only the client compares, so this works with the servers of every release.

Invariants: a refused router gets neither a login nor a request. All connections of a client share one bond, and new
requests use none that leads to a cluster in `left`.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from shardkv.errors import ClusterMismatch, UnavailableError
from shardkv.transport.address import Address, format_address
from shardkv.wire.messages import Hello

if TYPE_CHECKING:
    from shardkv.client.core.cluster_folder import ClusterFolder

log = logging.getLogger("shardkv.client")

Answers = dict[Address, str | None]
"""For each address, the cluster that has answered there during one search for a router. None: no answer."""


class ClusterBond:
    """Threads share it. It has no lock, because a signal handler may connect, too."""

    def __init__(self, cluster_id: str | None = None, *, stays: bool = False, folder: ClusterFolder | None = None):
        self.cluster_id = cluster_id
        """None until the client has reached a cluster, unless it was given one."""
        self.stays = stays
        """Whether the client must never continue in another cluster."""
        self.folder = folder
        self.left: set[str] = set()
        """The clusters that the client has used before. Their processes may still run."""
        self._warned: set[tuple[Address, str]] = set()

    def check(self, address: Address, hello: Hello, answers: Answers) -> None:
        """Add a router's hello to `answers`, and return if the client may log in there.

        Raises UnavailableError if it should skip the address, and ClusterMismatch if no other is left to try.
        """
        where = format_address(*address)
        found = answers[address] = hello.cluster_id
        if self.folder is not None:
            self.folder.check(where, hello, self.cluster_id)
        if self.cluster_id in (None, found):
            return
        if found is None:
            raise UnavailableError(f"{where} does not know its cluster yet.")
        clusters = set(answers.values())
        if not self.stays and clusters == {found}:
            return
        problem = f"{where} leads to cluster {found}, not to {self.cluster_id}."
        if clusters.isdisjoint((None, self.cluster_id)):
            raise ClusterMismatch(
                problem,
                hint="Check the addresses. If that cluster is the right one, start again, with its id if you pass one.",
                detail={"expected": self.cluster_id, "found": found},
            )
        self.warn_once(address, problem)
        raise UnavailableError(problem)

    def warn_once(self, address: Address, problem: str) -> None:
        if (address, problem) not in self._warned:
            self._warned.add((address, problem))
            log.warning("address_skipped address=%s reason=%r", format_address(*address), problem)

    def enter(self, address: Address, hello: Hello, answers: Answers) -> None:
        """Take the cluster of a router that has accepted the login. Raises as `check` does.

        A hello alone must not decide: the client would keep to a wrong cluster in which it has no user.
        """
        found = hello.cluster_id
        if self.cluster_id is None:
            self.cluster_id = found
        before = self.cluster_id
        if before == found:
            return
        self.check(address, hello, answers)  # another connection may have decided during the login
        assert before is not None
        self.cluster_id = found
        self.left.add(before)
        self.left.discard(found)
        log.warning("cluster_changed address=%s before=%s now=%s", format_address(*address), before, found)

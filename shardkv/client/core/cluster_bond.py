"""`ClusterBond`: pins a client to one cluster, which it chooses from the hellos of routers. It does no I/O.

    the cluster was chosen by      a router of another cluster is accepted
    its id, or a running command   never
    its folder                     if that is now the cluster of the folder
    its addresses                  if all addresses answer as that one cluster

A client also accepts the standby that has taken the place of its cluster, and then never the earlier one, unless that
takes over again (Y10 of shardkv/standby/STANDBY.md). Commands and `Admin` do so only for their first connection. A
client without an id that has met only a standby accepts the source that this has named when it refused a write.

Only the client compares, so this works with the servers of every release.

Invariants: a refused router gets neither a login nor a request. All connections of a client share one bond, and new
requests use none that leads to a cluster in `left`.
"""

import logging
import time
from collections.abc import Iterable, Mapping
from math import inf
from typing import Any, ClassVar
from weakref import WeakSet

from shardkv.base.backoff import backoff_s
from shardkv.errors import ClusterMismatch, RouterUnavailable, UnavailableError
from shardkv.transport.address import Address, format_address
from shardkv.wire.messages import Hello, Lineage
lazy from shardkv.client.core.cluster_folder import ClusterFolder

log = logging.getLogger("shardkv.client")

UNRELATED = Lineage()
SEARCH_PAUSE_MIN_S, SEARCH_PAUSE_MAX_S = 0.1, 5.0

Answers = dict[Address, str | None]
"""For each address, the cluster that has answered there during one search for a router. None: no answer."""


class ClusterBond:
    """Threads share it. It has no lock, because a signal handler may connect, too."""

    is_in_test: ClassVar[bool] = False
    """Set by the pytest plugin while its cluster is the default one."""
    with_real_default: ClassVar[WeakSet[ClusterBond]] = WeakSet()
    """The bonds of clients that got no address outside a test. They must not use their cluster during one."""

    def __init__(self, cluster_id: str | None = None, *, stays: bool = False, folder: ClusterFolder | None = None):
        self.cluster_id = cluster_id
        """The id of the client's cluster. None until it has reached one, unless it was given an id."""
        self.stays = stays
        """Whether the client must never continue in another cluster."""
        self.folder = folder
        self.router: Address | None = None
        """The address of its newest connection to a router."""
        self.left: set[str] = set()
        """The clusters that the client has used before. Their processes may still run."""
        self._warned: set[tuple[Address, str]] = set()
        self.keeps_site = False
        """Whether it must not even continue in a promoted standby."""
        self.moved_at = -inf
        """When it last continued in one, on the monotonic clock."""
        self._lineage: Lineage | None = None
        """The lineage of the client's cluster. None: it has not connected yet."""
        self._has_met_writable = False
        self._source: str | None = None
        """The source of its standby, from a refusal until the next connection. After that, it may be outdated."""
        self._search_at = -inf
        self._searches = 0

    def check(self, address: Address, hello: Hello, answers: Answers) -> None:
        """Add a router's hello to `answers`, and return if the client may log in there.

        Raises UnavailableError if it should skip the address, and ClusterMismatch if no other is left to try.
        """
        where = format_address(*address)
        if self.is_in_test and self in self.with_real_default:
            raise ClusterMismatch(
                f"This client was created before the test, so it would use {where} instead of the test's cluster.",
                hint="Create it during the test, or replace it with shardkv_cluster.client().",
            )
        is_first_answer = answers.get(address) is None
        found = answers[address] = hello.cluster_id
        if self.folder is not None:
            self.folder.check(where, hello, self.cluster_id)
            answers = {address: found}  # any other is a former port of the folder
        lineage = hello.lineage or UNRELATED
        is_serving = lineage.is_writable and not lineage.is_rehearsal
        if not is_serving and is_first_answer and len(answers) > 1:  # it is accepted in the next round
            raise UnavailableError(f"{where} is read-only or a rehearsal, so the other addresses come first.")
        if self._is_own(found, lineage) or self._is_successor(lineage):
            return
        if is_serving and self._source is not None and self._source in (found, *lineage.ancestors):
            return
        if found is None:
            raise UnavailableError(f"{where} does not know its cluster yet.")
        clusters = set(answers.values())
        is_replaced = found in (self._lineage or UNRELATED).ancestors
        is_unrelated = is_serving and not is_replaced and self.cluster_id not in lineage.ancestors
        if not self.stays and clusters == {found} and is_unrelated:
            return
        problem = f"{where} leads to cluster {found}, not to {self.cluster_id}."
        if lineage.is_rehearsal:
            problem = f"{where} leads to a rehearsal in cluster {found}."
        # A standby may be promoted in a moment.
        if clusters.isdisjoint((None, self.cluster_id)) and lineage.is_writable:
            successor = {"has_taken_over": True} if is_serving and self.cluster_id in lineage.ancestors else {}
            raise ClusterMismatch(
                problem,
                hint="Check the addresses. If that cluster is the right one, start again, with its id if you pass one.",
                detail={"expected": self.cluster_id, "found": found, **successor},
            )
        self.warn_once(address, problem)
        raise UnavailableError(problem)

    def warn_once(self, address: Address, problem: str) -> None:
        if (address, problem) not in self._warned:
            self._warned.add((address, problem))
            log.warning("address_skipped address=%s reason=%r", format_address(*address), problem)

    def _is_own(self, found: str | None, lineage: Lineage) -> bool:
        """A former source has the id by which programs know their cluster, also while it rehearses."""
        is_mistaken = lineage.is_rehearsal and lineage.was_source and not (self._lineage or UNRELATED).is_rehearsal
        return self.cluster_id is None or (self.cluster_id == found and (self.keeps_site or not is_mistaken))

    def _is_successor(self, lineage: Lineage) -> bool:
        may_move = self._lineage is None or not self.keeps_site
        is_later = lineage.term > (self._lineage or UNRELATED).term
        return may_move and is_later and lineage.is_writable and self.cluster_id in lineage.ancestors

    def look_for_successor(self, refusal: Mapping[str, Any]) -> None:
        """Give up the connections, so that the next call tries all addresses. Not too often.

        `refusal`: the `detail` of a ReadOnly.
        """
        now = time.monotonic()
        if self.cluster_id is not None and not self.keeps_site and now >= self._search_at:
            self._search_at = now + backoff_s(self._searches, initial_s=SEARCH_PAUSE_MIN_S, max_s=SEARCH_PAUSE_MAX_S)
            self._searches += 1
            if refusal.get("role") == "standby" and not (self.stays or self._has_met_writable):
                self._source = refusal.get("cluster_id")
            self.left.add(self.cluster_id)

    def check_repeats(self, requests: Iterable[object], started: float) -> None:
        """Refuse a write that the former site may have applied. A standby gets its effect, but not its write id."""
        if self.moved_at >= started and any(getattr(each, "again", False) for each in requests):
            raise RouterUnavailable("The client has continued at another site during this call.")

    def enter(self, address: Address, hello: Hello, answers: Answers) -> None:
        """Take the cluster of a router that has accepted the login. Raises as `check` does.

        A hello alone must not decide: the client would keep to a wrong cluster in which it has no user.
        """
        found = hello.cluster_id
        if self.cluster_id is None:
            self.cluster_id = found
        before = self.cluster_id
        lineage = hello.lineage or UNRELATED
        if before == found:
            if self._lineage is None or lineage.term >= self._lineage.term:
                self._lineage = lineage
            self._note_entered(address, lineage)
            self.left.discard(found)
            return
        self.check(address, hello, answers)  # another connection may have decided during the login
        assert before is not None
        if self._lineage is not None and before in lineage.ancestors:
            self.moved_at = time.monotonic()
        self._lineage = lineage
        self._note_entered(address, lineage)
        self._searches = 0
        self.cluster_id = found
        self.left.add(before)
        self.left.discard(found)
        log.warning("cluster_changed address=%s before=%s now=%s", format_address(*address), before, found)

    def _note_entered(self, address: Address, lineage: Lineage) -> None:
        self.router = address
        self._has_met_writable |= lineage.is_writable
        self._source = None

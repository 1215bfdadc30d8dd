"""The leader of the metadata processes: its election, and the loop that runs the controller.

The controller (shardkv.control) does no I/O. The loop passes the newest topology, the node reports and the time to it,
and applies the transactions it returns, each with the leader's own compare added. A new leader starts with a new
controller, since all state that matters is in the store.

Invariant: no transaction is sent once the lease is known to be lost. The next round starts only after the view includes
the transactions of the last one, or after a pause. So a transaction that was rejected, or whose outcome is unknown, is
planned again from current data.
"""

import asyncio
import logging
import os
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from shardkv.base.sizing import RANGE_SPLIT_BYTES_MIN, SPREAD_KEYS
from shardkv.control.controller import Controller
from shardkv.control.jobs.gathering import ends_gathering
from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.control.state.balance_holds import fresh_splits
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import awaited_report
from shardkv.errors import DiskFull, InvalidArgument, OutcomeUnknown, ShardKVError, UnavailableError
from shardkv.servers.metadata.report_poller import REPORT_WAIT_MS, ReportPoller
from shardkv.servers.metadata.store import MetaStore, StoreView, steady_ms, wall_ms
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff, until_first
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaCompare, MetaPut, MetaTxn, ReportRequest

log = logging.getLogger(__name__)

LEADER_KEY = "leader/controller"
LEASE_S = 5.0
RENEWALS_PER_LEASE = 3
RESIGN_TIMEOUT_S = 1.0
RENEWAL_RETRY_S = 0.3


@dataclass(slots=True)
class Term:
    """The time during which one process is the leader, from the creation of its key until its lease is lost."""

    lease: int
    compare: MetaCompare
    """Added to every transaction of this leader."""
    until: float
    """The lease is valid at least until this `loop.time()`. Each renewal extends it."""

    @property
    def held(self) -> bool:
        """Whether the lease is still valid, according to the local clock."""
        return asyncio.get_running_loop().time() < self.until


class LeaderElection:
    """Campaigns until it is elected, again after each term. `lead(term)` runs while this process is the leader.

    The leader has a key in the store that is attached to a lease. Invariant: it compares the revision at which that key
    was created in every transaction. So the store itself rejects transactions of a former leader, even if that was
    paused in the middle of a step. Checking `Term.held` only avoids useless attempts: the lease decides who should act,
    but safety does not depend on it.
    """

    def __init__(self, store: MetaStore, view: StoreView, document: bytes, *, lease_s: float = LEASE_S) -> None:
        self._store = store
        self._view = view
        self._document = document
        self._lease_s = lease_s

    async def run(self, lead: Callable[[Term], Awaitable[None]]) -> None:
        """Run until cancelled. Raises StorageError, and what `lead` raises."""
        while True:
            term = await self._wait_elected()
            log.info("leader_elected lease=%d", term.lease)
            try:
                await until_first(lead(term), self._renew(term))
            finally:
                await self._revoke(term.lease)
            log.warning("leadership_lost lease=%d", term.lease)

    # Becoming the leader

    async def _wait_elected(self) -> Term:
        """Campaign until elected."""
        backoff = Backoff()
        while True:
            try:
                if (term := await self._campaign()) is not None:
                    return term
                await self._wait_vacant()
                backoff = Backoff()
            except (UnavailableError, OutcomeUnknown, DiskFull) as error:
                log.debug("election_failed reason=%r", error.message)
                await backoff.pause()

    async def _campaign(self) -> Term | None:
        """Try once to become the leader; None if there is one. A failed attempt leaves no key behind."""
        since = asyncio.get_running_loop().time()
        lease = await self._store.grant(self._lease_s)
        try:
            reply = await self._store.txn(
                [MetaCompare(LEADER_KEY, 0)], [MetaPut(LEADER_KEY, self._document)], lease=lease
            )
        except ShardKVError:
            await self._revoke(lease)
            raise
        if not reply.applied:
            await self._revoke(lease)
            return None
        return Term(lease, MetaCompare(LEADER_KEY, reply.revision), since + self._lease_s)

    async def _wait_vacant(self) -> None:
        """Wait until the view has no leader, or for the duration of a lease, in case the view is outdated."""
        loop = asyncio.get_running_loop()
        end = loop.time() + self._lease_s * random.uniform(1.0, 1.3)
        await self._view.moved(0.1)
        while self._view.get(LEADER_KEY) is not None and loop.time() < end:
            await self._view.moved(end - loop.time())

    # Being the leader

    async def _renew(self, term: Term) -> None:
        """Renew the lease until it is lost."""
        loop = asyncio.get_running_loop()
        pause_s = self._lease_s / RENEWALS_PER_LEASE
        while term.held:
            await asyncio.sleep(min(pause_s, max(0.0, term.until - loop.time())))
            since = loop.time()
            try:
                async with asyncio.timeout_at(term.until):
                    remaining_s = await self._store.keep_alive(term.lease)
            except UnavailableError, TimeoutError:
                pause_s = RENEWAL_RETRY_S
            else:
                pause_s = self._lease_s / RENEWALS_PER_LEASE
                term.until = since + min(remaining_s, self._lease_s) if remaining_s > 0 else 0.0

    async def _revoke(self, lease: int) -> None:
        """Revoke a lease, so that another process can be elected at once. If that fails, the lease expires."""
        with suppress(ShardKVError, TimeoutError):
            async with asyncio.timeout(RESIGN_TIMEOUT_S):
                await self._store.revoke(lease)


RETRY_S = 1.0
"""Pause after a failed round, unless something changes earlier."""
BUSY_ROUND_S = 1.0
"""Interval of polls and rounds while jobs or changes are in progress."""
IDLE_ROUND_S = 5.0
"""Interval of polls and rounds while nothing is in progress; well below `ControllerSettings.away_ms`."""
GATHERED_POLL_S = 0.75
"""Interval of polls while the primaries are gathered. Nodes measure their load each second, and no peak is missed."""


def new_controller() -> Controller:
    """Create a controller for a new term."""
    return Controller(lambda: os.urandom(8).hex())


def round_s(topology: Topology) -> float:
    """Return the interval of polls, and of rounds if nothing changes.

    Nodes are also polled while nothing is in progress. Otherwise all of them would seem unreachable when a job is
    created.
    """
    is_busy = _is_moving_shards(topology) or topology.unfinished_keyspaces or fresh_splits(topology, wall_ms())
    return BUSY_ROUND_S if is_busy else IDLE_ROUND_S


def _is_moving_shards(topology: Topology) -> bool:
    return bool(topology.shards.changing or topology.shards.in_doubt) or any(
        job.state not in ENDED for job in topology.jobs.values()
    )


def _may_be_split(shard: ShardReport) -> bool:
    is_large = shard.middle is not None and shard.bytes >= RANGE_SPLIT_BYTES_MIN
    return is_large or (shard.part_bounds is not None and shard.keys >= SPREAD_KEYS)


class ControlLoop:
    """The control loop on one store. The leader calls `run`."""

    def __init__(
        self,
        store: MetaStore,
        view: StoreView,
        *,
        me: Callable[[], Identity],
        new_controller: Callable[[], Controller] = new_controller,
        round_s: Callable[[Topology], float | None] = round_s,
    ) -> None:
        self._store = store
        self._view = view
        self._me = me
        self._new_controller = new_controller
        self._round_s = round_s
        self._changed = asyncio.Event()
        view.observe(self._changed.set)
        self._last_applied = 0
        """Revision of the newest transaction that was applied here."""
        self.txns = 0
        """Number of transactions applied since this process started."""

    async def run(self, term: Term) -> None:
        """Run rounds until the lease is lost. Raises StorageError if the store cannot be written any more."""
        controller, self._last_applied = self._new_controller(), 0
        carried_out: dict[str, int] = {}
        """By node, the revision of the topology that it last reported as carried out."""
        missing_peers: set[str] = set()
        """The nodes that cannot reach another. If that is a broken link, calls fail until the controller acts."""
        large_shards: dict[str, set[int]] = {}
        """By node: the range shards that may be large enough to split."""
        newly_large: set[int] = set()
        """Large shards that no round has seen. They get one at once, and another in case sizes were just checked."""
        busy_nodes: set[str] = set()
        """The nodes with a shard whose split for load may soon be due."""

        def on_report(report: NodeReport) -> None:
            controller.on_report(report, steady_ms())
            if report.only is None:
                large = {each.shard for each in report.shards if _may_be_split(each)}
                newly_large.update(large - large_shards.get(report.name, set()))
                large_shards[report.name] = large
                is_busy = (report.busy or 0) >= self._view.topology.settings.split_busy_share
                is_busy = is_busy and any(each.load_middle is not None for each in report.shards)
                if newly_large or (is_busy and not busy_nodes):
                    self._changed.set()
                (busy_nodes.add if is_busy else busy_nodes.discard)(report.name)
            if not report.replication.unreachable:
                missing_peers.discard(report.name)
            elif report.name not in missing_peers:
                missing_peers.add(report.name)
                self._changed.set()
            if self._view.topology.gathering.is_gathered and ends_gathering(self._view.topology, report):
                self._changed.set()
            if carried_out.get(report.name) != report.revision:
                carried_out[report.name] = report.revision
                self._changed.set()

        poller = ReportPoller(me=self._me, on_report=on_report)
        try:
            while term.held:
                topology = self._view.topology
                poll_s = interval_s = self._round_s(topology)
                if poll_s is not None and topology.unfinished_keyspaces and not _is_moving_shards(topology):
                    poll_s = max(poll_s, IDLE_ROUND_S)  # they need no sizes, only the awaited reports
                if poll_s is not None and topology.gathering.is_gathered:
                    poll_s = min(poll_s, GATHERED_POLL_S)
                if interval_s is not None and (newly_large or (missing_peers | busy_nodes) & {*topology.members}):
                    interval_s = min(interval_s, BUSY_ROUND_S)
                newly_large.clear()
                revision, dropped = awaited_report(topology)
                poller.poll(topology, poll_s, ReportRequest(revision, REPORT_WAIT_MS, dropped))
                self._changed.clear()
                succeeded = await self._round(term, controller)
                succeeded = succeeded and await self._view.reached(self._last_applied, timeout_s=RETRY_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(interval_s if succeeded else RETRY_S):
                        await self._changed.wait()
        finally:
            await poller.close()

    async def _round(self, term: Term, controller: Controller) -> bool:
        """Run the controller once and apply its transactions. Return whether all of them were applied."""
        succeeded = True
        for txn in self._plan(controller):
            if not term.held:
                return False
            try:
                reply = await self._store.txn([*txn.compares, term.compare], txn.puts)
            except InvalidArgument as error:  # it would be refused in every round, so the others must not wait for it
                log.warning("transaction_failed reason=%r", error.message)
                succeeded = False
                continue
            except (UnavailableError, OutcomeUnknown, DiskFull) as error:
                log.warning("transaction_failed reason=%r", error.message)
                return False
            if reply.applied:
                self.txns += 1
                self._last_applied = reply.revision
            succeeded = succeeded and reply.applied
        return succeeded

    def _plan(self, controller: Controller) -> Sequence[MetaTxn]:
        """The controller's transactions. If it fails, log the error and continue, since others still need the store."""
        try:
            return controller.tick(self._view.topology, steady_ms(), wall_ms())
        except Exception:
            log.exception("controller_failed")
            return []

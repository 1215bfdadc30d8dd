"""`TopologyWatch`, the newest topology that a node knows, and `ChangeResolver`, which sends its transactions."""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import copy

from shardkv.control.shards import shard_changes
from shardkv.errors import (
    DeadlineExceeded,
    OutcomeUnknown,
    ShardKVError,
    StorageError,
    UnavailableError,
)
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import SHARDS
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff
from shardkv.wire.messages import MetaTxn
from shardkv_node.runtime.failpoints import failpoint


class TopologyWatch:
    """The newest view, and ways to wait for a newer one. Used on one event loop only.

    A view is *confirmed* if it comes from the metadata store. It is *predicted* if the node computed it from the
    previous view and a transaction of its own that was applied; it may then lack earlier transactions of others.
    Invariant: only `start_over` lowers the revision; the confirmed view of a revision replaces the predicted one.
    """

    def __init__(self) -> None:
        self.newest = Topology()
        self.complete_revision = 0
        """The revision of the confirmed view that `newest` is, or was predicted from."""
        self.outdated = ""
        """Why the node ignores the views of the metadata store; empty if it does not."""
        self._confirmed_revision = 0
        self._replaced = asyncio.Event()
        """Set once `newest` is replaced; each view has its own event."""

    def publish(self, topology: Topology) -> None:
        """Publish a view from the metadata store. Ignored unless it is newer than the last one."""
        if topology.revision > self._confirmed_revision:
            self._confirmed_revision = topology.revision
            if topology.revision >= self.newest.revision:
                self.complete_revision = topology.revision
                self._replace(topology)

    def start_over(self, topology: Topology) -> None:
        """Publish a view from a store that was restored: it lacks no change of shards, whatever its revision."""
        self._confirmed_revision = self.complete_revision = topology.revision
        self._replace(topology)

    def predict(self, txn: MetaTxn, revision: int) -> None:
        """Publish the expected result of a transaction of this node that was applied at `revision`."""
        if revision > self.newest.revision:
            entries = [(put.key, put.value) for put in txn.puts if put.key.startswith(SHARDS)]
            self._replace(self.newest.with_entries(revision, entries))

    def repeat(self) -> None:
        """Publish the newest view again, because the node has new steps for it."""
        self._replace(copy(self.newest))

    def _replace(self, topology: Topology) -> None:
        self.newest = topology
        replaced, self._replaced = self._replaced, asyncio.Event()
        replaced.set()

    async def wait_newer(self) -> None:
        """Wait for a newer view than the current one."""
        await self._replaced.wait()

    async def wait_confirmed(self, revision: int) -> None:
        """Wait until the metadata store has sent a view of `revision` or later."""
        while self._confirmed_revision < revision or self.newest.revision < revision:
            await self.wait_newer()


log = logging.getLogger(__name__)

TXN_TIMEOUT_S = 2.0

Build = Callable[[Topology], MetaTxn | None]
"""Builds the transaction from a view. Returns None if the change is over in that view."""


class ChangeResolver:
    """Sends commits and aborts until their outcome is known. The node acts on an applied one at once, without waiting
    for the view from the metadata store.

    Invariants: a transaction whose reply was lost is resent unmodified, so it is applied at most once; a rejected one
    is rebuilt from the newest view. A change counts as over only if a view shows it, or if the transaction was applied.
    """

    def __init__(self, meta: MetaClient, views: TopologyWatch) -> None:
        self._meta = meta
        self._views = views
        self._aborting: dict[str, asyncio.Task[bool]] = {}

    async def begin(self, build: Build) -> None:
        """Begin a change, and wait for a view that has it. After an error, it may still begin at any time."""
        while (txn := build(self._views.newest)) is not None:
            reply = await self._meta.txn(txn.compares, txn.puts, timeout_s=TXN_TIMEOUT_S)
            await self._views.wait_confirmed(reply.revision)
            if reply.applied:
                return

    async def commit(self, shard: int, change: str, *, role: str, ready: Collection[str] = ()) -> bool:
        """Commit a change and return whether this call did it.

        If not, the change is over, and the newest view shows how it ended. Has the preconditions of `changes.commit`.
        """
        return await self._resolve(
            lambda topology: shard_changes.commit(topology, shard, change, ready), f"{role}.committed"
        )

    def abort(self, shard: int, change: str, problem: str) -> None:
        """Abort a change in the background, unless it ends otherwise; the views show how it ended. Idempotent."""
        if change not in self._aborting:
            log.warning("change_aborted change=%s shard=%d reason=%r", change, shard, problem)
            aborting = self._resolve(lambda topology: shard_changes.abort(topology, shard, change, problem))
            task = self._aborting[change] = asyncio.get_running_loop().create_task(aborting)
            task.add_done_callback(lambda _: self._aborting.pop(change, None))

    async def send_once(self, txn: MetaTxn) -> bool:
        """Send a transaction, and return whether it is known to be applied. The caller decides about the next one."""
        failpoint("txn.built")
        try:
            reply = await self._meta.txn(txn.compares, txn.puts, timeout_s=TXN_TIMEOUT_S)
        except ShardKVError as error:
            log.debug("metadata_unreachable reason=%r", error.message)
            return False
        if reply.applied:
            self._views.predict(txn, reply.revision)
            failpoint("txn.applied")
        return reply.applied

    async def close(self) -> None:
        tasks = list(self._aborting.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _resolve(self, build: Build, step: str = "") -> bool:
        txn, backoff = build(self._views.newest), Backoff()
        while txn is not None and build(self._views.newest) is not None:  # otherwise the change is over
            try:
                reply = await self._meta.txn(txn.compares, txn.puts, timeout_s=TXN_TIMEOUT_S)
            except (UnavailableError, DeadlineExceeded, OutcomeUnknown, StorageError) as error:
                log.debug("metadata_unreachable reason=%r", error.message)
                await backoff.pause()
                continue
            if reply.applied:
                failpoint(step)
                self._views.predict(txn, reply.revision)
                return True
            with suppress(TimeoutError):  # only the process that rejected it is sure to send a view of that revision
                async with asyncio.timeout(TXN_TIMEOUT_S):
                    await self._views.wait_confirmed(reply.revision)
            txn, backoff = build(self._views.newest), Backoff()
        return False

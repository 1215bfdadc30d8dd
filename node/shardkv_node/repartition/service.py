"""`RepartitionService`: follows the attempts in the topology, and takes the steps that their leaders ask for.

Invariants: an attempt that has ended on this node never starts again, since its copy would miss the writes in between.
Whatever becomes of the leader, this node pauses transactions for at most `fence_limit_s`, and then also ends a seal.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any

from shardkv.control.commands import repartition
from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.repartitions import shards_in
from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.topology.documents import Repartition, ShardDocument
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff, Tasks, until_all
from shardkv.transport.serving.server import Handler, reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call, Message
from shardkv.wire.messages import Op
from shardkv.wire.partitions import Divide
from shardkv_node.reads.split_keys import PARTS_MAX, split_keys
from shardkv_node.repartition.copier import Copier
from shardkv_node.repartition.leader import STEP_TIMEOUT_S, RepartitionLeader
from shardkv_node.repartition.messages import AttemptFailed, CopyRows, RepartitionState, RepartitionStep, digest_of
from shardkv_node.repartition.receiver import Receiver
from shardkv_node.replication.links import peer_name
from shardkv_node.replication.replication import POLL_INTERVAL_S, Replication
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext, called_back
from shardkv_node.runtime.resolver import TXN_TIMEOUT_S, Build
from shardkv_node.shard_changes.reconciler import Reconciler
from shardkv_node.transactions.peers import Peers
from shardkv_node.transactions.record_format import Slots

log = logging.getLogger(__name__)

POINTS_PER_SHARD = 16
"""The keys that each old shard contributes to the sample, for each new one."""
RETRY_S_MAX = 0.2


@dataclass(slots=True)
class _LocalAttempt:
    """What this node does for a running attempt."""

    keyspace: str
    document: Repartition
    tasks: Tasks = field(default_factory=Tasks)
    copier: Copier | None = None
    resuming: asyncio.TimerHandle | None = None
    watched_seal: int = 0


class RepartitionService:
    """The changes of kind on one node. Keep `run` running."""

    def __init__(self, context: NodeContext, replication: Replication, reconciler: Reconciler) -> None:
        self._context, self._replication, self._reconciler = context, replication, reconciler
        self._name = context.me().name
        self._attempts: dict[str, _LocalAttempt] = {}
        self._ended: set[str] = set()
        """The ids of the attempts that have ended."""
        self._answering = Tasks()
        self._peers = Peers(context)  # not those of transactions, which would wait behind the batches
        self._peers.local = {Op.REPARTITION_STEP: self._take_step, Op.COPY_ROWS: Receiver(context).receive}
        self.handlers: dict[Op, Handler] = {
            Op.REPARTITION_STEP: partial(self._on_call, RepartitionStep),
            Op.COPY_ROWS: partial(self._on_call, CopyRows),
        }

    def reports(self) -> list[ChangeReport]:
        return [local.copier.progress.report() for local in self._attempts.values() if local.copier is not None]

    async def close(self) -> None:
        for attempt_id in [*self._attempts]:
            await self._end(attempt_id)
        self._answering.cancel()
        await self._peers.close()

    # Views

    async def run(self) -> None:
        """Follow the views until cancelled."""
        views = self._context.views
        while True:
            topology = views.newest
            self._peers.follow()
            for attempt_id, local in [*self._attempts.items()]:
                if repartition.running(topology, local.keyspace, attempt_id) is None:
                    await self._end(attempt_id)
            for keyspace, attempt in topology.repartitions.items():
                if repartition.running(topology, keyspace, attempt.id) is not None:
                    self._follow(topology, keyspace, attempt)
            if topology is views.newest:
                await views.wait_newer()

    def _follow(self, topology: Topology, keyspace: str, attempt: Repartition) -> None:
        local = self._attempts.get(attempt.id)
        if local is None:
            local = self._attempts[attempt.id] = _LocalAttempt(keyspace, attempt)
            if (attempt.leader, attempt.incarnation) == (self._name, self._context.me().incarnation):
                local.tasks.start(
                    RepartitionLeader(self._context, self._peers, self._transact, keyspace, attempt).run()
                )
        if attempt.seal not in (0, local.watched_seal) and self._name in topology.shards.copies.get(keyspace, ()):
            local.tasks.start(self._end_seal_later(local, attempt.seal))
        local.watched_seal = attempt.seal

    async def _end(self, attempt_id: str) -> None:
        local = self._attempts.pop(attempt_id)
        self._ended.add(attempt_id)
        local.tasks.cancel()
        self._resume(local)
        if local.copier is not None:
            await local.copier.stop()
        await local.tasks.wait()

    async def _end_seal_later(self, local: _LocalAttempt, seal: int) -> None:
        await asyncio.sleep(self._context.fence_limit_s(0))
        keyspace, attempt_id = local.keyspace, local.document.id
        await self._transact(lambda topology: repartition.seal(topology, keyspace, attempt_id, before=seal, after=0))

    async def _transact(self, build: Build) -> None:
        """Send a transaction until it is applied, or can no longer be built."""
        backoff = Backoff()
        while True:
            with suppress(ShardKVError, TimeoutError):
                async with asyncio.timeout(2 * TXN_TIMEOUT_S):
                    return await self._context.resolver.begin(build)
            await backoff.pause(RETRY_S_MAX)

    # The steps of the leader

    def _on_call(self, kind: type[Message], opened: OpenRequest, call: Call) -> None:
        peer_name(opened.connection)
        opened.connection.has_priority = True  # the callers that wait for a switch must not keep it from ending
        self._answering.start(reply_with(opened, self._peers.local[Op(call.op)](kind.decode(call.payload))))

    async def _take_step(self, request: RepartitionStep) -> RepartitionState:
        """Raises ShardUnavailable if the step may work later."""
        steps: dict[str, Callable[[_LocalAttempt, RepartitionStep], Coroutine[Any, Any, RepartitionState]]] = {
            "sample": self._sample,
            "copy": self._copy,
            "hurry": self._hurry,
            "drain": self._drain,
            "finish": self._finish,
            "resume": self._take_resume,
        }
        try:
            async with asyncio.timeout(STEP_TIMEOUT_S):
                await self._reconciler.wait_carried_out(request.revision)
                if request.attempt in self._ended:
                    raise AttemptFailed(f"Node {self._name} has stopped its copy.")
                if request.attempt not in self._attempts:
                    raise ShardUnavailable(f"Node {self._name} does not know of the change of kind.")
                return await steps[request.step](self._attempts[request.attempt], request)
        except TimeoutError:
            raise ShardUnavailable(f"Node {self._name} did not take the step {request.step!r} in time.") from None
        except AttemptFailed as failure:
            return RepartitionState(problem=failure.problem, is_final=failure.is_final)

    def _own_shards(self, local: _LocalAttempt) -> list[ShardDocument]:
        shards = shards_in(self._reconciler.carried_out, local.keyspace)
        return [shard for shard in shards if shard.node == self._name]

    async def _sample(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        store, points = self._context.store, list[repartition.Point]()
        for shard in self._own_shards(local):
            number = self._context.tablet_of_shard(shard.id)
            size = max(1, store.tablets.size(number).data_bytes // (local.document.shards * POINTS_PER_SHARD))
            steps = split_keys(store.tablets.find(number), Divide(b"", None, size))
            try:
                while next(steps) is None:
                    await asyncio.sleep(0)
            except StopIteration as end:
                points += zip(end.value.keys, end.value.sizes, strict=False)
        return RepartitionState(points=repartition.thinned(points, PARTS_MAX))

    def _require_owners(self, local: _LocalAttempt, request: RepartitionStep) -> Topology:
        """K3: return the view that this node has carried out, if all shards have the owners that the leader knows."""
        topology = self._reconciler.carried_out
        if digest_of(repartition.owners_of(topology, local.keyspace, local.document.staging)) != request.owners:
            raise ShardUnavailable(f"Node {self._name} knows other primaries than node {local.document.leader}.")
        return topology

    def _copier_of(self, local: _LocalAttempt) -> Copier:
        if local.copier is None:
            raise AttemptFailed(f"Node {self._name} has not copied its shards.")
        if local.copier.failure is not None:
            raise local.copier.failure
        return local.copier

    async def _copy(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        if local.copier is None:
            topology = self._require_owners(local, request)
            local.copier = Copier(self._context, self._peers, topology, local.keyspace, local.document)
        copier = self._copier_of(local)
        return RepartitionState(copier.is_ready, copier.steps)

    async def _hurry(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        """Send what the rate has held back, before any request waits."""
        copier = self._copier_of(local)
        copier.hurried_until = monotonic() + STEP_TIMEOUT_S + self._context.fence_limit_s(0)
        await copier.send_changes()
        return RepartitionState()

    async def _drain(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        """Refuse new transactions, and wait for the end of the others. Sealed shards could not finish them."""
        transactions, shards = self._context.transactions, [shard.id for shard in self._copier_of(local).shards]
        if local.resuming is not None:
            local.resuming.cancel()
        limit_s = self._context.fence_limit_s(0)
        local.resuming = timer = asyncio.get_running_loop().call_later(limit_s, self._resume, local)
        transactions.paused.update(shards)
        while not all(map(transactions.is_quiet, shards)):
            await asyncio.sleep(POLL_INTERVAL_S)
            if local.resuming is not timer:
                raise ShardUnavailable(f"The transactions on node {self._name} did not finish in time.")
        return RepartitionState()

    async def _take_resume(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        self._resume(local)
        return RepartitionState()

    def _resume(self, local: _LocalAttempt) -> None:
        if local.resuming is not None:
            local.resuming.cancel()
            local.resuming = None
        if local.copier is not None:
            local.copier.hurried_until = 0.0
            self._context.transactions.paused.difference_update(shard.id for shard in local.copier.shards)

    async def _finish(self, local: _LocalAttempt, request: RepartitionStep) -> RepartitionState:
        """K4: confirm that this node serves no old shard, and that the new ones have all it has acknowledged."""
        attempt = repartition.running(self._require_owners(local, request), local.keyspace, request.attempt)
        if attempt is None or attempt.seal != request.seal:
            raise ShardUnavailable(f"Node {self._name} has seen the end of the switch.")
        last_rows = [self._send_last_rows(self._copier_of(local))] if self._own_shards(local) else []
        await until_all(self._reconciler.wait_saved(request.revision), *last_rows)
        failpoint("kind.finished")
        return RepartitionState(term=self._context.store.catalog.state.term)

    async def _send_last_rows(self, copier: Copier) -> None:
        committer = self._context.committer
        for tablet in copier.tablets:
            committer.withdraw_queued(tablet)
        await until_all(*(called_back(partial(committer.barrier, tablet=tablet)) for tablet in copier.tablets))
        while not all(map(self._has_applied_all, copier.shards)):
            await asyncio.sleep(POLL_INTERVAL_S)
        for shard, tablet in zip(copier.shards, copier.tablets, strict=True):
            if self._context.tablet_of_shard(shard.id) != tablet:
                raise AttemptFailed(f"Node {self._name} has replaced its copy of shard {shard.id}.")
            if Slots(self._context.store.tablets.find(tablet)).prepared:  # K11
                raise ShardUnavailable(f"Shard {shard.id} has an unfinished transaction.")
        await until_all(copier.send_changes(), copier.pass_clock())

    def _has_applied_all(self, shard: ShardDocument) -> bool:
        """A primary that has not started its epoch lacks writes, and the leases of an earlier one may still hold."""
        leader = self._replication.core.node.leaders.get(shard.id)
        return not shard.replicated or (leader is not None and not leader.chain.pending)

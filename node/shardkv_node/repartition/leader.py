"""`RepartitionLeader`: takes one attempt from the choice of the new shards to its commit.

Invariant: it commits only with the answers of all in-sync replicas of the old shards under the current seal (K4), and
only while no shard has had another owner since the copy started (K3).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from time import monotonic
from typing import Any

from shardkv.control.commands import repartition
from shardkv.control.jobs.replica_count import is_complete
from shardkv.control.state.repartitions import shards_in
from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.topology.documents import KEYSPACES, Repartition
from shardkv.topology.view import Topology
from shardkv.wire.messages import Op
from shardkv_node.repartition.messages import (
    AttemptFailed,
    RepartitionState,
    RepartitionStep,
    StepName,
    ask,
    digest_of,
)
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.runtime.resolver import Build
from shardkv_node.transactions.peers import Peers

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
STEP_TIMEOUT_S = 5.0
SWITCH_SHARE = 0.6
"""The share of `fence_limit_s` from the drain to the commit. The rest is for the start of the new shards."""


class RepartitionLeader:
    """The leader of one attempt. `transact` returns once a transaction is applied, or can no longer be built."""

    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        transact: Callable[[Build], Awaitable[None]],
        keyspace: str,
        attempt: Repartition,
    ) -> None:
        self._context, self._peers, self._transact = context, peers, transact
        self._keyspace, self._attempt = keyspace, attempt
        self._ids: dict[str, Any] = {"keyspace": keyspace, "attempt_id": attempt.id}
        self._owners: repartition.Owners = {}
        self._revision = 0
        """The revision of the view from which `_owners` was taken."""

    @property
    def _topology(self) -> Topology:
        return self._context.views.newest

    async def run(self) -> None:
        """Lead the attempt until it is cancelled, which follows its commit or its end."""
        try:
            await self._stage()
            await self._copy_and_switch()
        except AttemptFailed as error:
            failure = error
        except ShardKVError as error:
            failure = AttemptFailed(error.message)
        except Exception as error:
            log.exception("repartition_failed keyspace=%s", self._keyspace)
            failure = AttemptFailed(f"Internal error on node {self._attempt.leader}: {error!r}.")
        else:
            return
        log.warning("repartition_given_up keyspace=%s reason=%r", self._keyspace, failure.problem)
        give_up = partial(repartition.give_up, **self._ids, problem=failure.problem, is_final=failure.is_final)
        await self._transact(give_up)

    async def _stage(self) -> None:
        """Create the new shards, and wait until neither they nor the old ones are about to change."""
        attempt, bounds = self._attempt, []
        if attempt.staging in self._topology.keyspace_documents:
            raise AttemptFailed(f"Node {attempt.leader} has lost track of the copy.")
        if attempt.partition == "range" and attempt.shards > 1:
            self._revision = self._topology.revision_of(f"{KEYSPACES}{self._keyspace}")
            states = await self._ask_all(self._primaries(), "sample")
            bounds = repartition.range_bounds((point for state in states for point in state.points), attempt.shards)
        await self._transact(partial(repartition.stage, **self._ids, split_at=bounds))
        while True:
            topology = self._topology
            staging = topology.keyspace_documents.get(attempt.staging)
            if staging is None or staging.dropped:
                raise AttemptFailed(f"Its copy, keyspace {attempt.staging}, was dropped.")
            shards = [*shards_in(topology, self._keyspace), *shards_in(topology, attempt.staging)]
            if staging.placing is None and not any(each.change or each.successor or each.doubt for each in shards):
                self._owners = repartition.owners_of(topology, self._keyspace, attempt.staging)
                self._revision = self._context.views.complete_revision
                return
            await self._context.views.wait_newer()

    async def _copy_and_switch(self) -> None:
        settings = self._topology.settings
        for number in range(1, settings.attempts_max + 1):
            await self._wait_ready()
            problem = await self._switch(number)
            if repartition.running(self._topology, **self._ids) is None:
                return
            log.warning("switch_aborted keyspace=%s reason=%r", self._keyspace, problem)
            await asyncio.gather(*(self._ask(node, "resume") for node in self._primaries()), return_exceptions=True)
            await asyncio.sleep(min(settings.backoff_ms << min(number - 1, 20), settings.backoff_most_ms) / 1000)
        self._require_same_owners()
        raise AttemptFailed(f"The switch was tried {settings.attempts_max} times. {problem}", is_final=True)

    async def _wait_ready(self) -> None:
        """Let the primaries copy, until each has only a short round left."""
        progress, advanced_at, problem = -1, monotonic(), "Not all new replicas are in sync."
        while True:
            self._require_same_owners()
            topology, before = self._topology, progress
            is_running = (job := topology.jobs.get(self._attempt.job)) is not None and job.state == "running"
            try:
                states = await self._ask_all(self._primaries(), "copy")
            except ShardKVError as error:
                problem = error.message
            else:
                replicas = topology.keyspace_documents[self._keyspace].replicas
                is_in_sync = all(is_complete(shard, replicas) for shard in shards_in(topology, self._attempt.staging))
                if is_running and is_in_sync and all(state.is_ready for state in states):
                    return
                progress = sum(state.progress for state in states)
            if progress != before or not is_running:
                advanced_at = monotonic()
            elif (stalled_s := monotonic() - advanced_at) > topology.settings.stuck_ms / 1000:
                raise AttemptFailed(f"No progress for {stalled_s:.0f} s. {problem}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _switch(self, number: int) -> str:
        """Try to commit under the seal with this number. If that fails, the seal has ended, and this returns why."""
        limit_s = self._context.fence_limit_s(min(self._owners)) * SWITCH_SHARE
        problem = "The cluster has changed in the meantime."
        try:
            await self._ask_all(self._primaries(), "hurry")
            started_at = monotonic()
            async with asyncio.timeout(limit_s):
                states = await self._seal(number)
            failpoint("kind.commit")
            terms = [state.term for state in states]
            commit = partial(repartition.commit, **self._ids, seal_number=number, owners=self._owners, terms=terms)
            log.info("switch_commits keyspace=%s ms=%.0f", self._keyspace, 1000 * (monotonic() - started_at))
            await self._transact(commit)
        except TimeoutError:
            problem = f"The nodes did not finish their transactions and send their last rows within {limit_s:.3g} s."
        except ShardKVError as error:
            problem = error.message
        await self._transact(partial(repartition.seal, **self._ids, before=number, after=0))
        return problem

    async def _seal(self, number: int) -> list[RepartitionState]:
        """Stop all requests, and have the primaries send their last rows."""
        await self._ask_all(self._primaries(), "drain")
        failpoint("kind.drained")
        await self._transact(partial(repartition.seal, **self._ids, before=0, after=number))
        topology = self._topology
        attempt = repartition.running(topology, **self._ids)
        if attempt is None or attempt.seal != number:
            raise ShardUnavailable("An earlier switch has not ended.")
        members = {node for shard in shards_in(topology, self._keyspace) for node in shard.isr}
        return await self._ask_all(members, "finish", number)

    def _require_same_owners(self) -> None:
        owners = repartition.owners_of(self._topology, self._keyspace, self._attempt.staging)
        if changed := {shard for shard, _ in owners.items() ^ self._owners.items()}:
            raise AttemptFailed(f"Shard {min(changed)} has changed its primary, or was restarted or replaced.")

    def _primaries(self) -> set[str]:
        return {shard.node for shard in shards_in(self._topology, self._keyspace)}

    async def _ask_all(self, nodes: Iterable[str], step: StepName, seal: int = 0) -> list[RepartitionState]:
        """Raises AttemptFailed, or else the error of a node that has not taken the step."""
        calls = (self._ask(node, step, seal) for node in sorted(nodes))
        answers = await asyncio.gather(*calls, return_exceptions=True)
        errors = [each for each in answers if isinstance(each, BaseException)]
        if errors:
            raise max(errors, key=lambda error: isinstance(error, AttemptFailed))
        return [each for each in answers if isinstance(each, RepartitionState)]

    async def _ask(self, node: str, step: StepName, seal: int = 0) -> RepartitionState:
        revision = self._topology.revision_of(f"{KEYSPACES}{self._keyspace}") if seal else self._revision
        request = RepartitionStep(self._attempt.id, step, revision, digest_of(self._owners), seal)
        state = await ask(self._peers, node, Op.REPARTITION_STEP, request, RepartitionState, STEP_TIMEOUT_S)
        if state.problem:
            raise AttemptFailed(state.problem, is_final=state.is_final)
        return state

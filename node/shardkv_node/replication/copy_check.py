"""`CopyCheck`: reads this node's replicas of a keyspace that is to have fewer, before the others are deleted.

Invariant: a replica counts as intact only if all its tables were read since the job began, and no damage is known.
"""

import asyncio
from functools import partial

from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.job_documents import ACTIVE
from shardkv.transport.loop import Tasks
from shardkv_node.engine.store_tablets import with_hidden_tablet
from shardkv_node.replication.core import rollback_detection
from shardkv_node.replication.core.state import LocalReplica, NodeState
from shardkv_node.replication.log.chain import Chain
from shardkv_node.runtime.node_context import NodeContext


class CopyCheck:
    """The checks of one node. They start when a report asks for their results."""

    def __init__(self, context: NodeContext, node: NodeState) -> None:
        self._context = context
        self._node = node
        self._replicas = node.replicas
        self._results: dict[tuple[int, Chain], bool] = {}
        """By job and tablet: whether the tables are intact."""
        self._tasks = Tasks()
        self._is_reading = False

    def results(self) -> dict[int, bool]:
        """Return by shard whether its replica is intact, as far as that is known. Starts the checks that are due."""
        due = self._due()
        self._results = {key: self._results[key] for key in due if key in self._results}
        if not self._is_reading and (unread := [key for key in due if key not in self._results]):
            self._is_reading = True
            self._tasks.start(self._read(unread))
        results = ((due[key], intact) for key, intact in self._results.items())
        return {each.document.id: intact and not each.damaged for each, intact in results if self._is_proven(each)}

    def _is_proven(self, replica: LocalReplica) -> bool:
        """A primary may have forgotten writes before its start. It does not replace the members that could tell."""
        if replica.document.node != self._node.name:
            return True
        return replica.leader is not None and not rollback_detection.awaited_witnesses(self._node, replica.leader)

    def close(self) -> None:
        self._tasks.cancel()

    def _due(self) -> dict[tuple[int, Chain], LocalReplica]:
        jobs = self._context.views.newest.jobs.values()
        return {
            (job.id, replica.chain): replica
            for job in jobs
            if job.state in ACTIVE and "replicas" in job.args
            for replica in self._replicas.values()
            if replica.document.keyspace == job.args["keyspace"] and copies_of(replica.document) > job.args["replicas"]
            if replica.chain is not None and not replica.lost
        }

    async def _read(self, unread: list[tuple[int, Chain]]) -> None:
        try:
            for job, chain in unread:
                replica = self._replicas.get(chain.shard)
                if replica is not None and replica.chain is chain and job in self._context.views.newest.jobs:
                    self._results[job, chain] = await self._is_intact(chain.tablet)
        finally:
            self._is_reading = False

    async def _is_intact(self, number: int) -> bool:
        """Return whether all tables of a tablet are readable. Skips those that a compaction has read and replaced."""
        store = self._context.store
        if number not in store.catalog.tablets:
            return False
        parts = with_hidden_tablet(store.tablets.find(number))
        for meta in [meta for part in parts for level in store.catalog.levels_of(part) for meta in level]:
            if not await self._context.in_thread(partial(store.scrub.check, meta)):
                return False
            if rate := self._context.views.newest.settings.refill_bytes_s:
                await asyncio.sleep(meta.size / rate)
        return True

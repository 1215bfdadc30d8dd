"""`Delays`: holds back the steps that end a short-lived state of a node, so that calls and faults meet that state.

    a flush or compaction       memtables stay frozen, and tables stay the inputs of a job
    the catch-up of a copy      writes reach the target of a move through the log
    PREPARE and FINISH          some participants of a commit are locked, or applied, long before the others
    FINISH after a restart      the locks that a new period has loaded are all that protects its keys

A real node has these delays when its workers are busy, or its connections slow.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress

from shardkv.errors import ShardKVError
from shardkv_node.engine.compaction.job import FlushJob
from shardkv_node.engine.compaction.runner import JobRunner
from shardkv_node.transactions.participants import Participants
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

FLUSH_S = [0.01, 0.15, 0.4]
COMPACTION_S = [0, 0, 0.01, 0.05]
"""A split or merge waits for dozens of these."""
STEP_S = [0] * 30 + [0.03] * 8 + [0.15, 0.7]
"""The longest one makes a participant ask its home."""
RESTORED_S = 0.4
FROZEN_S = 0.4
CATCH_UP_S = 0.3


class Delays:
    """Create it before the cluster, whose nodes bind the methods that it replaces."""

    def __init__(self):
        self._story = None
        self._frozen_until = 0.0
        self._busy_until = defaultdict(float)
        """By worker."""
        self._restored_at = defaultdict(float)
        """By node: when it last found prepare records."""
        submit, restore, prepare, finish = (
            JobRunner.submit,
            Participants.restore,
            Participants.prepare,
            Participants.finish,
        )

        def late_submit(runner, job, done):
            scheduler.current().call_at(self._next_turn(runner, job), submit, runner, job, done)

        def noting_restore(participants, state):
            if state.slots.prepared:
                self._restored_at[participants] = scheduler.peek()
            restore(participants, state)

        async def late_prepare(participants, request):
            await self._sleep(rng.choice(STEP_S))
            return await prepare(participants, request)

        async def late_finish(participants, request):
            await self._sleep(max(rng.choice(STEP_S), self._restored_at[participants] + RESTORED_S - scheduler.peek()))
            return await finish(participants, request)

        JobRunner.submit = late_submit
        Participants.restore = noting_restore
        Participants.prepare = late_prepare
        Participants.finish = late_finish

    def start(self, story):
        """Delay steps from now until the faults are healed."""
        self._story = story
        story.faults.ambush(["target.staged"], lambda name: story.faults.pause(name, CATCH_UP_S), once=False)

    def freeze_memtables(self):
        """Have all nodes freeze their memtables, and keep them frozen for the start of a move or a backup."""
        self._frozen_until = scheduler.peek() + FROZEN_S
        for machine in self._story.cluster.machines.values():
            if machine.runs and machine.process:
                machine.loop.call_soon(_freeze, machine.process._store)

    @property
    def _is_on(self):
        return self._story is not None and not self._story.faults.is_healed

    def _next_turn(self, runner, job):
        """Flushes have one worker, and all other jobs another. Each runs its jobs in order."""
        is_flush = isinstance(job, FlushJob)
        worker = runner, is_flush
        seconds = rng.choice(FLUSH_S if is_flush else COMPACTION_S) if self._is_on else 0
        self._busy_until[worker] = max(self._busy_until[worker], scheduler.peek() + seconds, self._frozen_until)
        return self._busy_until[worker]

    async def _sleep(self, seconds):
        if seconds and self._is_on:
            await asyncio.sleep(seconds)


def _freeze(store):
    with suppress(ShardKVError):  # its disk is full, or has failed
        store.freezer.flush_soon()

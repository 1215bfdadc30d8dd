"""`LaneStages`: keeps the queue of each lane as short as it commits quickly. Further writes stay in the waiting room.

Side lanes have stages of their own, so that their writes delay no others. Writes that wait for a claim, or for a shard
that has stalled, belong to no stage. Nor does a commit while it waits for other nodes.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from time import monotonic

from shardkv.transport.loop import USUAL_LAG_S, tick_of
from shardkv.transport.serving.admission.stages import ROW_BYTES, TimedStage
from shardkv_node.engine.write_admission import SLOWED
from shardkv_node.writes.lanes import Lane, Lanes
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_queue import GROUP_BYTES, queued_size

ROWS_MIN = 256
ROWS_MAX = 4 * GROUP_BYTES // ROW_BYTES
"""Bounds of the length of a queue. On a node with a tenth of a core, 2,048 rows would already take seconds."""
COMMITS_DIVISOR = 8
"""The upper bound for commits is this much lower, since most of their work lies outside of their group."""
TURNS_PER_GROUP = 12
"""A replicated group takes up to about this many turns of the event loop, and a lag delays each."""
TIMED_FROM_S = 0.02
"""A quicker group is not measured if that would change nothing: no write waits, its limit is not reduced, and the stage
knows that work can be this quick."""


class LaneStages:
    """The stages of the writes of one node."""

    def __init__(self, lanes: Lanes) -> None:
        self._lanes = lanes
        self._tick = tick_of(asyncio.get_running_loop())
        new_stage = partial(TimedStage, "writes", ROWS_MIN, ROWS_MAX, in_rows=True)
        self.main = new_stage(lanes.main.queue.rows)
        self.commits = TimedStage(
            "commits", ROWS_MIN, ROWS_MAX // COMMITS_DIVISOR, self._rows_before_commits, in_rows=True
        )
        self._lagging: TimedStage = new_stage(lambda: self._rows_in(self._lagging))
        self._slowed: TimedStage = new_stage(lambda: self._rows_in(self._slowed))

    def _rows_before_commits(self) -> float:
        """Plain writes slow commits down, but never fill their stage: their own lets in up to eight times as much."""
        queue = self._lanes.main.queue
        return min(queue.rows(), queue.claimed_rows() + self.commits.limit / 2)

    def _stage_of(self, lane: Lane) -> TimedStage | None:
        """Return the stage of a side lane."""
        if isinstance(lane.key, str):
            return self._slowed if lane.key == SLOWED else None
        return self._lagging

    def _rows_in(self, stage: TimedStage) -> int:
        return sum(lane.queue.rows() for lane in self._lanes.open.values() if self._stage_of(lane) is stage)

    def full_side_stage(self, tablets: Iterable[int], *, is_shared: bool) -> TimedStage | None:
        """Return the stage that a frame for these tablets must wait for. `is_shared`: only if all its rows must."""
        lanes = {*map(self._lanes.holding.get, tablets)}
        if is_shared and len(lanes) > 1:
            return None
        stages = [self._stage_of(lane) for lane in lanes if lane is not None]
        return next((stage for stage in (self._slowed, self._lagging) if stage in stages and stage.is_full), None)

    def note_finished(self, lane: Lane, items: Sequence[QueuedWrite]) -> None:
        """Measure the group or the wait that a lane has just ended for these writes."""
        if not items:
            return
        seconds = monotonic() - lane.started_at
        for stage in (self.main, self.commits) if lane.key is None else filter(None, [self._stage_of(lane)]):
            is_usual = stage.unloaded_s <= seconds <= TIMED_FROM_S and stage.latency_s <= TIMED_FROM_S
            if not is_usual or stage.is_reduced or stage.on_room:
                rows = sum(map(queued_size, items)) // ROW_BYTES
                is_one_frame = len(items) == 1 and not items[0].patience_of_rows
                lost_s = TURNS_PER_GROUP * max(0.0, self._tick.lag_s - USUAL_LAG_S)
                stage.note_finished(rows, seconds, lost_s, is_one_request=is_one_frame)
            if stage.on_room is not None:
                stage.on_room()

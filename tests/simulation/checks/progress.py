"""The check that calls finish: while the cluster is calm, none fails for being unavailable, late or in conflict.

The cluster is calm from SETTLE_S after the end of a fault. Damage that needs the operator ends when the cluster is
ready. If every shard has three in-sync replicas, the outage of one node counts only until its failover, and a broken
link until its ends have given way. Moves, splits, merges and backups are no faults.
Another keyspace than `default` may have only one copy, so for it an outage counts in full, as does its own creation,
drop or restore.
"""

import math
from traceback import walk_tb

from shardkv.admin.admin_connection import AdminConnection
from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardUnavailable
from tests.simulation.checks import waivers
from tests.simulation.world import scheduler, tiny_limits

SETTLE_S = 3.0
FAILOVER_S = 1.5
LINK_HANDOVER_S = 10.0
"""Until the controller has noticed a broken link, and its ends have handed over their shards."""
IO_ERROR_S = 3.0
"""From a failed write or sync until its node has exited, unless another fault delays it."""
STEADY_S = 1.0
"""After a change of shards, until no call is slow because of it."""
PROMPT_S = 1.0
"""The longest time of a call that competes with no other, on a calm cluster whose shards do not change."""


class Progress:
    def __init__(self, cluster):
        self.is_checked = False
        """Set it only in a story that reports all its faults, as `Faults.strike` does."""
        self.checked_calls = 0
        self._cluster = cluster
        self._troubles = []
        """The start and end of each."""
        self._outage_end = 0.0
        """Of a node that the cluster can do without."""
        self._changed_at = 0.0
        self._rebuilt_at = -math.inf
        self._replaced_at = {}
        """By keyspace: when the last command ended that creates, drops or restores it."""

    @property
    def first_trouble_at(self):
        return self._troubles[0][0] if self._troubles else math.inf

    def is_calm(self, since):
        """Whether the cluster has been calm from this time until now."""
        ends = [end for _, end in self._troubles]
        ends += [machine.disk.blocks_until for machine in self._cluster.machines.values()]
        return self.is_checked and all(end + SETTLE_S < since for end in ends)

    def is_steady(self, since):
        """Whether it has been calm, and no shard has changed."""
        is_changing = self._changed_at + STEADY_S >= since or self._cluster.topology.shards.changing
        return self.is_calm(since) and not is_changing

    def before_delays(self, seconds):
        """Return the time this long ago, or this long before the passing faults that were active since then."""
        since = scheduler.peek() - seconds
        for start, end in reversed(self._troubles):
            if since < end < math.inf:
                since = min(since, start - seconds)
        return since

    def on_trouble(self, seconds=math.inf):
        """Record a fault that starts now. By default it lasts until the cluster is ready. Returns its span."""
        now = scheduler.peek()
        self._troubles.append(span := [now, max(now + seconds, self._outage_end)])
        return span

    def on_outage(self, seconds, resolved_s=FAILOVER_S):
        """Record that one node, or one link, is down for this long."""
        topology, now = self._cluster.topology, scheduler.peek()
        keyspace = topology.keyspaces.get("default")
        is_spare = keyspace and all(len(shard.isr) >= 3 and not shard.change for shard in keyspace.shards)
        is_idle = self._changed_at < now and all(job.ended_ms for job in topology.jobs.values())
        if is_spare and is_idle and self.is_calm(now) and self._outage_end < now:
            self.on_trouble(min(seconds, resolved_s))
            self._outage_end = now + seconds
        else:
            self.on_trouble(seconds)

    def on_operation(self):
        """Record that the operator starts a command, which may take away the spare replica."""
        self._changed_at = math.inf
        if scheduler.peek() < self._outage_end:
            self.on_trouble(0)

    def after_operation(self):
        self._changed_at = scheduler.peek()

    def on_replacement(self, keyspace):
        """Record the start of a keyspace's creation, drop or restore. If that fails, it may stay unusable."""
        self._replaced_at[keyspace] = math.inf

    def after_replacement(self, keyspace):
        self._replaced_at[keyspace] = scheduler.peek()

    def on_shard_change(self):
        self._changed_at = max(self._changed_at, scheduler.peek())

    def on_ready(self):
        """End all troubles. Returns the time until the cluster is calm."""
        machines = self._cluster.machines.values()
        end = max(scheduler.peek(), *(machine.disk.hangs_until for machine in machines))
        self._troubles = [[start, min(stop, end)] for start, stop in self._troubles]
        self._replaced_at = {keyspace: min(at, end) for keyspace, at in self._replaced_at.items()}
        return max([0, *(stop + SETTLE_S - scheduler.peek() for _, stop in self._troubles)])

    def excuses_io_error(self, failed_at, since):
        """Whether a write or sync that has failed at this time can reach a call that has started at `since`."""
        if is_excused := failed_at > self.before_delays(scheduler.peek() - since + IO_ERROR_S):
            waivers.apply("failed_sync")
        return is_excused

    def on_rebuild(self):
        self.on_trouble()
        self._rebuilt_at = scheduler.peek()

    def excuses_refusal(self, error, since):
        """Whether the error can be that of an admin command whose retry came after a rebuild of the metadata."""
        is_of_a_command = AdminConnection.change.__code__ in {frame.f_code for frame, _ in walk_tb(error.__traceback__)}
        if is_excused := type(error) is InvalidArgument and is_of_a_command and self._rebuilt_at >= since:
            waivers.apply("forgotten_token")
        return is_excused

    def on_failure(self, what, started_at, error, keyspace="default"):
        if not self.is_checked or not self._is_in_place(keyspace, started_at):
            return
        if not self.is_calm(started_at) or (keyspace != "default" and self._outage_end + SETTLE_S >= started_at):
            waivers.apply("fault")
        elif _was_shed_by_a_tiny_queue(error) and not self.is_steady(started_at):
            waivers.apply("stalled_queue")  # a split or merge may pause its writers
        else:
            seconds = scheduler.peek() - started_at
            scheduler.found(f"No progress: on a calm cluster, {what} failed after {seconds:.1f} s: {error!r}")

    def _is_in_place(self, keyspace, since):
        """Whether a keyspace has existed from this time on, as far as the operator's commands tell."""
        exists = keyspace == "default" or keyspace in self._cluster.topology.keyspaces
        return exists and self._replaced_at.get(keyspace, 0) < since

    def on_success(self, what, started_at, *, is_alone):
        """`is_alone`: whether the call has to wait for no other caller."""
        if self.is_calm(started_at):
            self.checked_calls += 1
            seconds = scheduler.peek() - started_at
            if is_alone and seconds > PROMPT_S and self.is_steady(started_at):
                scheduler.found(f"No progress: on a calm cluster, {what} took {seconds:.1f} s without a competitor.")


def _was_shed_by_a_tiny_queue(error):
    """These are the errors of Redis commands and JSON lines, which nobody retries."""
    is_shed = isinstance(error, ShardUnavailable | OutcomeUnknown) and "are waiting for the disk" in str(error)
    return is_shed and tiny_limits.stalled_queues_keep_one_write()

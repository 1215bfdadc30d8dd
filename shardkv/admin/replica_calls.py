"""The methods of `Admin` for replicas: their number, waiting for them, and recovery."""

import secrets
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

import msgspec

from shardkv.admin.admin_connection import AdminConnection
from shardkv.base.units import to_timeout_s
from shardkv.control.planning.planner import Plan
from shardkv.control.recovery.recovery import Recovered
from shardkv.control.status.comparison import Comparison
from shardkv.control.status.diagnosis import diagnosed, metadata_down
from shardkv.control.status.findings import ABOUT_ROOM, Finding, kind_of, worst_first
from shardkv.control.status.status import Job, Shard, Status
from shardkv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    KeyspaceFull,
    MetadataUnavailable,
    ShardKVError,
    UnavailableError,
)
from shardkv.topology.remedies import refusal

READY_POLL_S = 0.1
READY_POLL_S_MAX = 1.0
"""A wait polls less often as it lasts, since each status asks every process."""
OBSTACLES_NAMED = 3
COMPARE_ATTEMPTS = 3
"""A comparison can meet a handover or a move."""
STATUS_TIMEOUT_S = 5.0
"""Enough for a status that waits for a silent store and for silent nodes."""


class _RecoveryStep(msgspec.Struct):
    shards: list[Recovered]
    term: int
    more: bool


class _ReplicaWork(msgspec.Struct):
    keyspaces: list[str]
    jobs: list[int]


class ReplicaCalls:
    """A part of `Admin`."""

    _connection: AdminConnection
    _timeout_s: float

    def plan_replicas(self, keyspace: str, replicas: int) -> Plan:
        """Preview `set_replicas`."""
        return self._connection.query("plan", Plan, kind="replicas", keyspace=keyspace, replicas=replicas)

    def set_replicas(
        self, keyspace: str, replicas: int, *, accept_clocks: bool = False, token: str | None = None
    ) -> Job:
        """Change the number of replicas of a keyspace to 1, 3 or 5. It stays available.

        `accept_clocks`: add replicas even if the clocks of the nodes differ by more than a second. Running TTLs then
        end earlier, by up to the `ttl_cut_ms` of the plan.
        """
        args = {"keyspace": keyspace, "replicas": replicas, "accept_clocks": accept_clocks}
        job = self._connection.change("set_replicas", args, token, int, field="job")
        return self._connection.query("jobs", list[Job], id=job)[0]

    def set_cluster_replicas(
        self, replicas: int, *, accept_clocks: bool = False, keep_higher: bool = False
    ) -> list[Job]:
        """Change the number of replicas of all keyspaces, and of those that are created later without one.

        Returns a job for each keyspace that changes. An interrupted call can be repeated. `accept_clocks`: as for
        `set_replicas`. `keep_higher`: lower no number.

        Raises InvalidArgument while a keyspace is being created or restored.
        """
        args = {"replicas": replicas, "accept_clocks": accept_clocks, "keep_higher": keep_higher}
        work = self._connection.change("set_default_replicas", args, None, _ReplicaWork)
        running = [self._connection.query("jobs", list[Job], id=job)[0] for job in work.jobs]
        return [*running, *(self.set_replicas(name, replicas, accept_clocks=accept_clocks) for name in work.keyspaces)]

    def wait_ready(
        self,
        *,
        timeout: float | None = None,
        on_wait: Callable[[str], object] | None = None,
        ignore_restores: bool = False,
        ignore_full: bool = False,
    ) -> Status:
        """Wait until every process and the launcher serve, every replica is in sync, and no job runs.

        A removal that has failed or is paused counts, but other paused jobs do not. A read-only cluster can be ready.
        `on_wait` is called with the reason after each check that fails. `ignore_full`: accept full keyspaces and disks,
        as before a backup or a restart. `ignore_restores`: for a backup, also accept the temporary keyspaces of a
        restore, which may have been abandoned. It implies `ignore_full`.

        Raises KeyspaceFull at once, UnavailableError as soon as only failed removals remain, and otherwise
        DeadlineExceeded. `detail["findings"]` has the reasons.
        """
        ignores_full = ignore_full or ignore_restores
        return self._wait_until("ready", timeout, on_wait, ignores_restores=ignore_restores, ignores_full=ignores_full)

    def wait_safe(
        self, *, timeout: float | None = None, on_wait: Callable[[str], object] | None = None, ignore_full: bool = False
    ) -> Status:
        """Wait as `wait_ready` does, and until the cluster survives the loss of any one machine.

        Keyspaces with one copy do not count; `machine_survival.one_copy` of the result names them. Raises
        InvalidArgument, with the reasons, once the cluster is ready and only an operator can make it safe.
        """
        return self._wait_until("safe", timeout, on_wait, ignores_full=ignore_full)

    def _status(self, **options: Any) -> Status:
        """Return the status with its findings, which a metadata process of the last release does not send."""
        return diagnosed(self._connection.query("status", Status, **options), round(1000 * time.time()))

    def _wait_until(
        self,
        goal: Literal["ready", "safe"],
        timeout: float | None,
        on_wait: Callable[[str], object] | None,
        *,
        ignores_restores: bool = False,
        ignores_full: bool,
    ) -> Status:
        timeout_s = to_timeout_s(timeout, self._timeout_s)
        started = time.monotonic()
        end = started + timeout_s
        status_s = STATUS_TIMEOUT_S
        while True:
            try:
                status = self._status(timeout_s=status_s, fresh=True)
                obstacles = _obstacles(status, ignores_restores=ignores_restores, ignores_full=ignores_full)
                reason = " ".join(each.text for each in obstacles[:OBSTACLES_NAMED])
                if goal == "safe" and not reason:
                    reason = _unsafe(status)
            except (UnavailableError, DeadlineExceeded) as error:
                is_from_router = type(error) in (UnavailableError, MetadataUnavailable)
                obstacles = [metadata_down()] if is_from_router else []
                reason = " ".join([error.message, *(each.text for each in obstacles)])
                if isinstance(error, DeadlineExceeded):  # the machine may be slow
                    status_s = max(STATUS_TIMEOUT_S, min(2 * status_s, end - time.monotonic()))
            if not reason:
                return status
            if full := [each for each in obstacles if each.code == "keyspace_full"]:
                problem = f"The cluster is not {goal}. {' '.join(each.text for each in full[:OBSTACLES_NAMED])}"
                raise _not_ready(KeyspaceFull, problem, "To wait for the rest anyway, pass --ignore-full.", obstacles)
            if {each.code for each in obstacles} == {"removal_failed"}:  # that never ends by itself
                raise _not_ready(UnavailableError, f"The cluster is not {goal}. {reason}", "", obstacles)
            if time.monotonic() >= end:
                problem = f"The cluster is not {goal} after {timeout_s:g} s. {reason}"
                raise _not_ready(DeadlineExceeded, problem, "See `shardkv cluster status`.", obstacles)
            if on_wait is not None:
                on_wait(reason)
            pause_s = min((time.monotonic() - started) / 20, READY_POLL_S_MAX, end - time.monotonic())
            time.sleep(max(READY_POLL_S, pause_s))

    def verify(
        self,
        keyspace: str | None = None,
        *,
        on_progress: Callable[[int, int], object] | None = None,
        on_bytes: Callable[[int, int], object] | None = None,
    ) -> list[Comparison]:
        """Compare the live rows of the replicas of each replicated shard, at one position and time, while it serves.

        `on_progress` is called with the number of compared shards, and that of all. `on_bytes` is called several times
        a second with the bytes compared and in total, which are estimates for one copy.
        """
        shards = self._connection.query("shards", list[Shard], keyspace=keyspace)
        sizes = {shard.id: shard.bytes or 0 for shard in shards if len(shard.replicas) > 1}
        total, done = sum(sizes.values()), 0
        results = list[Comparison]()

        def report(size: int, compared: int) -> None:
            if on_bytes is not None:
                on_bytes(done + min(size, compared), total)

        for shard, size in sizes.items():
            if on_progress is not None:
                on_progress(len(results), len(sizes))
            report(size, 0)
            results.append(self._compare(shard, partial(report, size)))
            done += size
        report(0, 0)
        return results

    def _compare(self, shard: int, on_bytes: Callable[[int], None]) -> Comparison:
        run, attempts = secrets.token_hex(8), 1
        while True:
            result = self._connection.query("compare", Comparison, run=run, shard=shard)
            if result.state == "running":
                on_bytes(result.bytes_done)
                continue
            if result.replicas or attempts == COMPARE_ATTEMPTS:
                return result
            run, attempts = secrets.token_hex(8), attempts + 1
            time.sleep(READY_POLL_S)

    def recover(self, accept_data_loss: Iterable[str], *, dry_run: bool = False) -> list[Recovered]:
        """Give up the data of these nodes, and return the shards that had no in-sync replica elsewhere.

        Each continues with its newest remaining copy, or empty. `dry_run`: change nothing. An interrupted call can be
        repeated. Raises InvalidArgument if another node with a copy does not answer.
        """
        lost = [accept_data_loss] if isinstance(accept_data_loss, str) else list(accept_data_loss)
        if dry_run:
            return self._connection.query("plan_recovery", list[Recovered], field="shards", lost=lost)
        step, shards = _RecoveryStep([], term=0, more=True), []
        while step.more:
            step = self._connection.change("recover", {"lost": lost, "term": step.term}, None, _RecoveryStep)
            shards += step.shards
        return shards

    def forget_loss(self, keyspace: str) -> None:
        """Continue without the keys that a keyspace has lost.

        The status no longer advises to put them back, and `restore_backup(lost=True)` no longer can.
        """
        while self._connection.change("forget_loss", {"keyspace": keyspace}, None, bool, field="more"):
            pass

    def accept_clock(self, node: str, *, token: str | None = None) -> int:
        """Advance the expiry clocks of all nodes to that of `node`, and return its time in milliseconds.

        Keys that have expired by that clock are deleted. This cannot be undone.
        """
        return self._connection.change("accept_clock", {"node": node}, token, int, field="clock_ms")


def _unsafe(status: Status) -> str:
    """Return why a ready cluster is not safe yet; empty if it is. Raises InvalidArgument if waiting would not help."""
    problem = "The cluster is ready, but waiting will not make it survive the loss of a machine."
    if status.machine_survival is None:
        raise InvalidArgument(
            f"{problem} All its nodes are on one machine, or have the same `--host`.",
            hint="To add machines, see docs/several-machines.md. On one machine, use `shardkv cluster wait`.",
        )
    reasons = {each.advice.text: each.advice for each in status.machine_survival.machines if each.advice is not None}
    for reason in reasons.values():
        if reason.steps and reason.steps[0].action == "wait":
            return reason.text
    if reasons:
        first, *others = reasons.values()
        raise refusal(InvalidArgument, problem, first, *((" ", other) for other in others))
    return ""


def _obstacles(status: Status, *, ignores_restores: bool, ignores_full: bool) -> list[Finding]:
    """Return the findings that keep a cluster from being ready."""
    restores = {
        each.name for each in status.keyspaces if each.state == "being made" and each.name.startswith("restore-")
    }
    return [
        each
        for each in worst_first(status.findings)
        if kind_of(each).blocks_wait
        and not (ignores_full and each.code in ABOUT_ROOM)
        and not (ignores_restores and each.code == "keyspace_changing" and each.subject in restores)
    ]


def _not_ready(kind: type[ShardKVError], problem: str, hint: str, obstacles: list[Finding]) -> ShardKVError:
    steps = [step for each in obstacles for step in each.steps]
    return kind(problem, hint=hint, detail=msgspec.to_builtins({"findings": obstacles, "steps": steps}))

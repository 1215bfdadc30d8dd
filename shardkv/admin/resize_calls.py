"""The methods of `Admin` that give a cluster of `cluster up` a number of nodes."""

import math
import time
from collections import deque
from collections.abc import Iterator
from typing import Literal, overload

import msgspec

from shardkv.admin.admin_connection import AdminConnection
from shardkv.base.units import counted, plain_number, to_timeout_s
from shardkv.control.planning.planner import Plan
from shardkv.control.status.job_progress import advanced
from shardkv.control.status.status import Job, Node, Status
from shardkv.errors import ConditionFailed, DeadlineExceeded, InvalidArgument, LaunchError, UnavailableError
from shardkv.public import public
from shardkv.topology.remedies import Step, refusal

POLL_INTERVAL_S = 0.2
START_TIMEOUT_S = 60.0
"""How long to wait for a node that the launcher starts or restarts."""


@public("shardkv.admin")
class Resize(msgspec.Struct, frozen=True):
    """A resize, and its progress."""

    nodes: list[str]
    """The nodes that the cluster has afterward."""
    added: list[str]
    """The nodes that get their share of the data."""
    removed: list[str]
    """The nodes that leave."""
    jobs: list[Job]
    """A job for each added or removed node; empty if the cluster had the size already."""
    bytes_done: int = 0
    """Bytes moved so far. Their share of the total never falls."""
    bytes_total: int = 0
    """Bytes to move in total, before compression."""


class _ResizeReply(msgspec.Struct):
    nodes: list[str]
    added: list[str]
    removed: list[str]
    jobs: list[int]


def check_launcher(status: Status) -> None:
    """Raise LaunchError if the launcher, which starts new nodes, has died."""
    if status.lacks_launcher:
        raise LaunchError(
            "The launcher is not running, so no new node would start.",
            hint="Run `shardkv cluster restart launcher`, then try again.",
        )


class ResizeCalls:
    """A part of `Admin`."""

    _connection: AdminConnection

    @overload
    def resize(
        self,
        n: int,
        *,
        dry_run: Literal[False] = ...,
        rate_bytes_s: int = ...,
        timeout: float | None = ...,
        plan: Plan | None = ...,
    ) -> Resize: ...
    @overload
    def resize(self, n: int, *, dry_run: Literal[True], rate_bytes_s: int = ...) -> Plan: ...
    def resize(
        self,
        n: int,
        *,
        dry_run: bool = False,
        rate_bytes_s: int = 0,
        timeout: float | None = None,
        plan: Plan | None = None,
    ) -> Resize | Plan:
        """Add or remove nodes of a cluster of `cluster up`, and wait until `n` nodes serve and no other has data.

        Nodes that are down leave first, if their data has other copies, and then those with the highest numbers. No
        data is ever given up. You can repeat the call after an interruption or a failure, and it continues.

        `dry_run`: only return the plan. `plan`: the result of a dry run; remove no nodes but those in its `removed`.
        `timeout`: the limit on the wait, in seconds. Default: none.

        Raises InvalidArgument if `n` is below the number of replicas, or if the nodes come from `host up`, units or
        Helm; ConditionFailed if another command changes the nodes or cancels a job; UnavailableError if a job fails, or
        a node that it needs stays down; LaunchError if no launcher runs; and DeadlineExceeded, while the jobs continue.
        """
        if dry_run:
            return self._plan_size(n, rate_bytes_s)
        return deque(self.watch_resize(n, rate_bytes_s=rate_bytes_s, timeout=timeout, plan=plan), maxlen=1)[0]

    def watch_resize(
        self, n: int, *, rate_bytes_s: int = 0, timeout: float | None = None, plan: Plan | None = None
    ) -> Iterator[Resize]:
        """Resize the cluster like `resize`, and yield the progress whenever it changes.

        The resize starts with the iteration. If the caller stops early, its jobs still finish.
        """
        timeout_s = to_timeout_s(timeout, math.inf)
        end = time.monotonic() + timeout_s
        if (plan or self._plan_size(n, rate_bytes_s)).added:
            check_launcher(self._connection.query("status", Status))
        args = {"size": _to_size(n), "may_remove": plan.removed if plan else None, "rate_bytes_s": rate_bytes_s}
        reply = self._connection.change("resize", args, None, _ResizeReply)
        resize = Resize(reply.nodes, reply.added, reply.removed, [])
        absent_since: dict[str, float] = {}
        while True:
            before, resize = resize, self._progress_of(resize, reply.jobs)
            if resize != before or not reply.jobs:
                yield resize
            # A removal ends together with its node, so the nodes must be read after the jobs.
            nodes = self._connection.query("nodes", list[Node])
            _check_on_course(resize, nodes)
            now, absent = time.monotonic(), _absent_nodes(resize, nodes)
            if not absent and all(job.ended for job in resize.jobs):
                return
            absent_since = {name: absent_since.get(name, now) for name in absent}
            if overdue := [name for name, since in absent_since.items() if now - since >= START_TIMEOUT_S]:
                raise refusal(
                    UnavailableError,
                    f"The resize needs {', '.join(overdue)}, but has had no answer for {START_TIMEOUT_S:g} s.",
                    ("`shardkv cluster status` shows the cause. ", Step("restart", overdue), ", and resize again."),
                    detail={"nodes": overdue},
                )
            if now >= end:
                raise DeadlineExceeded(
                    f"The resize did not end within {timeout_s:g} s. {describe_wait(resize)}".rstrip(),
                    hint="Its jobs continue. Resize again to follow them.",
                    detail={"jobs": reply.jobs},
                )
            time.sleep(POLL_INTERVAL_S)

    def _plan_size(self, n: int, rate_bytes_s: int) -> Plan:
        return self._connection.query("plan", Plan, kind="resize", size=_to_size(n), rate_bytes_s=rate_bytes_s)

    def _progress_of(self, resize: Resize, numbers: list[int]) -> Resize:
        ended = {job.id: job for job in resize.jobs if job.ended}
        jobs = [ended.get(number) or self._connection.query("jobs", list[Job], id=number)[0] for number in numbers]
        done, total = sum(job.bytes_done for job in jobs), sum(job.bytes_total for job in jobs)
        done, total = advanced((resize.bytes_done, resize.bytes_total), done, total)
        return msgspec.structs.replace(resize, jobs=jobs, bytes_done=done, bytes_total=total)


def describe_wait(resize: Resize) -> str:
    """Return the state of the jobs that have not ended, and what they wait for."""
    return " ".join(f"Job {job.id} is {job.state}. {job.problem}".rstrip() for job in resize.jobs if not job.ended)


def _to_size(n: int) -> int:
    n = plain_number(n)
    if isinstance(n, bool) or not isinstance(n, int):
        raise InvalidArgument(f"The number of nodes must be an integer, got {n!r}.")
    return n


def _check_on_course(resize: Resize, nodes: list[Node]) -> None:
    """Raise an error if the jobs of a resize no longer lead to its nodes."""
    size = len(resize.nodes)
    active = [node.name for node in nodes if node.wish == "active"]
    draining = {node.name for node in nodes if node.wish == "draining"}
    cancelled = [job for job in resize.jobs if job.state in ("cancelling", "cancelled")]
    if cancelled or {*active} != {*resize.nodes} or not draining <= {*resize.removed}:
        cause = "Another command has changed the nodes"
        if cancelled and "gave_way" not in cancelled[0].asked:
            cause = f"Job {cancelled[0].id} was cancelled"
        raise ConditionFailed(
            f"The resize to {counted(size, 'node')} did not finish. {cause}, and the cluster is now set to have "
            f"{len(active)}: {', '.join(active)}.",
            hint="Resize again if you still want that size.",
            detail={"size": size, "found": len(active)},
        )
    for job in resize.jobs:
        if job.state == "failed":
            raise UnavailableError(
                f"Job {job.id} ({job.kind} {job.asked['node']}) has failed. {job.problem}",
                hint="Resize again to continue.",
                detail={"job": job.id, "steps": msgspec.to_builtins(job.steps)},
            )


def _absent_nodes(resize: Resize, nodes: list[Node]) -> list[str]:
    """Return the nodes that do not serve, although they stay or a job waits for them."""
    awaited = (name for job in resize.jobs for step in job.steps if step.action == "start" for name in step.names)
    needed = {*resize.nodes, *awaited}
    return [node.name for node in nodes if node.name in needed and node.state not in ("serving", "removed")]

"""Failpoints for tests: named steps at which the process kills or stops itself, set by `SHARDKV_STOP_AT=<step>[:STOP]`.

The process sends itself SIGKILL, or SIGSTOP with `:STOP`, the first time it reaches the step. Only tests set this.

    source.begin      the tablet is pinned, the reply not sent
    source.fencing    the fence is not on disk yet
    source.fenced     the fence is on disk, the reply not sent
    source.drop       before the shard's tablet is dropped
    source.unfence    before the fence is removed
    target.ship       the round has started
    target.staged     the staging is installed
    target.tail       a batch of the tail is applied
    target.fence      before the fence is requested
    target.commit     the staging is complete and synced, the commit not sent
    target.committed  the commit was applied, the node has not acted on it yet
    target.adopt      before the staging is adopted
    target.serve      adopted, not served
    owner.staged      the stagings of a split or merge are complete
    owner.fencing, owner.fenced, owner.commit, owner.committed     as above
    member.ready      another replica has its stagings and checkpoints, the reply not sent
    owner.adopt       before a child is adopted
    owner.drop        before a parent's tablet is dropped
"""

from __future__ import annotations

import os
import signal

VARIABLE = "SHARDKV_STOP_AT"

_reached: set[str] = set()


def failpoint(step: str) -> None:
    """Kill or stop this process if `SHARDKV_STOP_AT` names `step`, and it is reached for the first time."""
    setting = os.environ.get(VARIABLE)
    if setting is None or step in _reached:
        return
    name, _, how = setting.partition(":")
    if name == step:
        _reached.add(step)
        os.kill(os.getpid(), signal.SIGSTOP if how == "STOP" else signal.SIGKILL)

"""Failpoints for tests: named steps at which the process kills or stops itself, set by `SHARDKV_STOP_AT=<step>[:STOP]`.

The process sends itself SIGKILL, or SIGSTOP with `:STOP`, the first time it reaches the step. Only tests set this.

A move, in order. The steps with * occur only if the shard has one copy, and whenever else it starts or stops using the
replication log.

    source.log *        the engine is synced, the tablet has no position in the log yet
    source.begin        the tablet is pinned, the reply not sent
    target.ship         the transfer has started
    target.staged       the snapshot is installed
    source.fencing      the target is in sync, requests are not held yet
    source.fenced       requests are held, and the last batch is applied
    target.commit       the target has the whole log, its confirmation not sent
    source.commit       the commit is not sent yet
    source.committed    the commit was applied, the node has not acted on it yet
    target.committed *  the node knows that it has the only copy; batches may be pending
    target.applied *    the engine has synced all batches, the tablet still has its position
    target.serve *      the tablet has left the log, and is not served yet
    source.drop         before the tablet of the replica that left is dropped

A split or merge. With replicas, every member passes `owner.last_rows`, `owner.staged`, and the steps from `owner.adopt`
to `owner.drop`.

    owner.catch_up      a further round has started, because many rows came during the last one
    owner.last_rows     the engine rejects writes, and the last rows are being flushed
    owner.staged        the stagings are complete
    owner.fencing, owner.fenced, owner.commit, owner.committed     as above
    member.ready        another replica has its stagings and checkpoints, the reply not sent
    owner.adopt         before a child is adopted
    owner.serve         adopted, not served
    owner.drop          before a parent's tablet is dropped
    owner.unfence       before the fence is removed

A shard in the replication log, whenever its primary or its in-sync replicas change.

    primary.held        the primary holds the requests, for a handover or a change
    txn.built           the transaction that changes the primary or the in-sync replicas is not sent yet
    txn.applied         it was applied, and the node knows that
    primary.starting    a primary starts its epoch, and does not serve yet

A commit, in order. `home` is the primary of its home key, `part` that of another participant. A transaction within one
shard passes only the first step.

    home.locked         the home has locked and checked its own keys
    part.prepared       the prepare record is stored, its ticket not sent
    home.prepared       the home has all tickets, and has written nothing
    home.committed      the commit record is stored; neither FINISH nor the reply is sent
    part.finished       its writes are applied, the answer not sent
    home.finished       all shards have answered FINISH; the record is still stored
    home.forgotten      the record is deleted

A change of kind. The first step is on any primary of old shards, the third on any of their nodes, and the others are
on the leader.

    kind.copied         the new shards have stored a batch
    kind.drained        no shard has a transaction; the seal is not sent
    kind.finished       the node has saved the seal and sent its last rows, the answer not sent
    kind.commit         all nodes have answered; the commit is not sent

A node passes `log.trimmed` after it has deleted a segment of its replication log.

A backup passes `backup.pinned`, `backup.resumed`, `backup.dump` and `backup.table`. A restore passes `restore.write`,
`restore.fetched` and `restore.installed`.
"""

import os
import signal
from functools import cache

VARIABLE = "SHARDKV_STOP_AT"

_reached: set[str] = set()


def failpoint(step: str) -> None:
    """Kill or stop this process if `SHARDKV_STOP_AT` names `step`, and it is reached for the first time."""
    setting = _setting()
    if setting is None or step in _reached:
        return
    name, _, how = setting.partition(":")
    if name == step:
        _reached.add(step)
        os.kill(os.getpid(), signal.SIGSTOP if how == "STOP" else signal.SIGKILL)


@cache
def _setting() -> str | None:
    """Read the variable once: a commit passes six steps, and each lookup of a missing one raises two exceptions."""
    return os.environ.get(VARIABLE)


os.register_at_fork(after_in_child=_setting.cache_clear)  # tests fork their servers

"""Group commit: writers of a key that is in use on this router wait, and then run as one transaction, their *group*.

So they share a read and a commit instead of conflicting. They run one after another on one workspace, in the order of
their arrival. A `DetachedSession` sends the frames, so no member depends on the connection of another.

A shared commit has only the last value of each key, so the nodes refuse it if a watch records one of them (W32 in
WATCH.md). The members then take turns, with a commit each.

A *mixed* group has members with different shards on the same nodes. It commits in the shard of their common key, and
waits only briefly for any other. If that fails, the writers of this key are divided by their shards for a while.

Invariants: the members of a group have the same rights, and name keys on the same nodes. If it fails without a write,
and any of them may be the cause, each runs alone. A member holds nothing while it waits. If their nodes do not answer,
its time in the queue counts toward its timeout. An outage that delays a group delays its waiting members too, so the
shared commit is dropped if one of its clients has left.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from shardkv.errors import (
    AuthError,
    DeadlineExceeded,
    OutcomeUnknown,
    RequestError,
    ShardKVError,
    StorageError,
    TransactionConflict,
    TryAgain,
    UnavailableError,
)
from shardkv.transport.serving.server import internal_error
from shardkv.wire.frames import WANT_NO_VALUES, WANT_SOON, WANT_UNWATCHED, Read
from shardkv_router.client_liveness import SharedLiveness, was_abandoned
from shardkv_router.protocols.detached_session import DetachedSession
from shardkv_router.protocols.redis.database import CONTEXTS, Database
from shardkv_router.protocols.redis.frame_sender import KeysWatched, answer_to
from shardkv_router.protocols.redis.replies import RedisError
from shardkv_router.protocols.redis.scripts.prepared import PreparedScript
from shardkv_router.protocols.redis.transaction import RedisAttempt, transact
from shardkv_router.protocols.redis.workspace import Workspace
from shardkv_router.protocols.steps import Steps, let_others_run, wait_for

log = logging.getLogger(__name__)

MEMBERS_MAX = 64
"""The most members of one transaction. Their scripts must finish well within a reservation."""
KEYS_MAX = 64
"""Work on more keys runs alone: it gains little, and together they might pass the limit of a transaction."""
MIXED_PATIENCE_S = 1.0
"""How long a mixed group waits for a read or a reservation."""
UNMIXED_S = 30.0
"""How long groups then stay divided. While a shard is down, each new try delays the other members once more."""

_ALONE = sentinel("_ALONE")
"""The outcome of a member that must run by itself."""


@dataclass(slots=True)
class Work:
    """A command, MULTI or script."""

    db: Database
    reads: Collection[bytes]
    """The keys to fetch for `apply`."""
    apply: Callable[[RedisAttempt, Workspace], Steps[Any]]
    """Runs it on a workspace, which may have the changes of earlier members, and returns its result."""
    writes: Collection[bytes]
    """The keys that it is expected to change."""
    needs_values: bool = True
    has_script: bool = False
    """Whether it may use keys that it does not name."""
    script: PreparedScript | None = None
    """Set if it is nothing but this script."""


@dataclass(slots=True)
class _Member:
    work: Work
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    outcome: Any = _ALONE
    error: ShardKVError | None = None
    joined_at: float = 0.0
    met_outage: bool = False
    """Whether the group before it has failed because their nodes did not answer."""


class _GroupKey(NamedTuple):
    """What the members of a group have in common."""

    hottest: tuple[int, bytes]
    """A database and a key."""
    rights: Hashable
    places: frozenset[str | int]
    """The members' nodes if it `is_mixed`, otherwise their shards."""
    is_mixed: bool


class _NoCommonHome(Exception):
    """A mixed group writes nothing in the shard of its common key."""


def commit(work: Work) -> Steps[Any]:
    """Run work as a transaction or as a part of one, and return its result. Raises as `transact` does."""
    db = work.db
    if not (work.reads and work.writes) or len(work.reads) + len(work.writes) > 2 * KEYS_MAX:
        return (yield from _alone(work))
    in_use = db.server.keys_in_use
    names = [(db.number, key) for key in sorted({*work.reads})]
    hottest = max(names, key=in_use.__getitem__)
    is_contended = hottest in in_use
    in_use.update(names)
    try:
        if is_contended:
            member = _join(work, hottest)
            yield from wait_for(member.ended.wait)
            if member.error is not None:
                raise member.error
            if member.outcome is not _ALONE:
                return member.outcome
            if member.met_outage:
                yield from _wait_for_nodes(member)
        return (yield from _alone(work))
    finally:
        for name in names:
            in_use[name] -= 1
            if not in_use[name]:
                del in_use[name]


def _wait_for_nodes(member: _Member) -> Steps[None]:
    """Raise the error of a read unless the member's keys can be read in the time that it has left."""
    db = member.work.db
    left_ms = db.backend.options.command_timeout_ms - round(1000 * (monotonic() - member.joined_at))
    read = Read(0, 0, 0, None, [*member.work.reads], want=WANT_NO_VALUES)
    with suppress(RequestError, AuthError):  # its transaction reports these
        yield from answer_to(db, read, max(1, left_ms))


def _alone(work: Work) -> Steps[Any]:
    return (yield from transact(work.db, partial(_run, [work])))[0]


def _run(works: list[Work], attempt: RedisAttempt) -> Steps[tuple[Workspace, list[Any]]]:
    keys = [key for work in works for key in work.reads]
    attempt.footprint.require_room(keys)
    yield from attempt.fetch(keys, values=any(work.needs_values for work in works))
    workspace, results = Workspace(attempt.rows, works[0].db.limits, attempt.now_ms), list[Any]()
    for _, alike in groupby(works, key=lambda work: work.script is None):
        group = list(alike)
        scripts = [work.script for work in group if work.script is not None]
        replies = (yield from scripts[0].apply_chain(scripts, attempt, workspace)) if len(scripts) > 1 else []
        results += replies
        for work in group[len(replies) :]:
            results.append((yield from work.apply(attempt, workspace)))
    return workspace, results


def _join(work: Work, hottest: tuple[int, bytes]) -> _Member:
    db, member = work.db, _Member(work, joined_at=monotonic())
    name = _name_of(work, hottest)
    if name in db.server.commit_groups:
        db.server.commit_groups[name].append(member)
    else:
        db.server.commit_groups[name] = [member]
        _start_next(db, name)
    return member


def _name_of(work: Work, hottest: tuple[int, bytes]) -> _GroupKey:
    db = work.db
    view = db.backend.topology.keyspaces.get(db.keyspace)
    shards = [view.shard_for(key) for key in {*work.reads, *work.writes} if key] if view else []
    is_mixed = hottest not in db.server.unmixed_keys and bool(_beside(db, hottest[1], work.writes))
    places = frozenset(shard.node if is_mixed else shard.id for shard in shards)
    return _GroupKey(hottest, db.login.rights, places, is_mixed)


def _beside(db: Database, common_key: bytes, keys: Collection[bytes]) -> set[bytes]:
    """Return those of these keys that are in the shard of `common_key`."""
    view = db.backend.topology.keyspaces.get(db.keyspace)
    if view is None:
        return set()
    position = view.position(common_key)
    return {key for key in keys if view.position(key) == position}


def _unmix(db: Database, hottest: tuple[int, bytes]) -> None:
    db.server.unmixed_keys.add(hottest)
    asyncio.get_running_loop().call_later(UNMIXED_S, db.server.unmixed_keys.discard, hottest)


def _start_next(db: Database, name: _GroupKey, turns: int = 0) -> None:
    """`db`: that of the first waiting member. It runs no other command meanwhile, so its login stays."""
    liveness = SharedLiveness()
    DetachedSession(db.login, db.backend, CONTEXTS, liveness).start(_serve(db, name, turns, liveness))


def _serve(db: Database, name: _GroupKey, turns: int, liveness: SharedLiveness) -> Steps[bytes]:
    """Commit the work of the members that wait, and pass the group on to those that came in the meantime.

    `turns`: how many members commit one by one, because of a watch, before sharing is tried again.
    """
    waiting: list[_Member] = db.server.commit_groups[name]
    yield from let_others_run(None)  # those of this tick join
    members = waiting[: 1 if turns else MEMBERS_MAX]
    del waiting[: len(members)]
    liveness.members = [member.work.db.liveness for member in members]
    turns = max(0, turns - 1)
    has_workspace, rows = False, dict[bytes, Any]()
    named = {key for member in members for key in (*member.work.reads, *member.work.writes)}
    # Also with a single member, since those that wait behind it may not need its other shards.
    is_hurried = name.is_mixed and _beside(db, name.hottest[1], named) != named

    def run_all(attempt: RedisAttempt) -> Steps[tuple[Workspace, list[Any]]]:
        nonlocal has_workspace, rows
        has_workspace, rows = False, attempt.rows
        workspace, results = yield from _run([member.work for member in members], attempt)
        attempt.shared_keys = named
        attempt.shared_want = WANT_UNWATCHED if len(members) > 1 else 0
        if is_hurried:
            attempt.shared_keys = _beside(db, name.hottest[1], workspace.changes)
            attempt.shared_want |= WANT_SOON
            if workspace.changes and not attempt.shared_keys:
                raise _NoCommonHome
        has_workspace = True
        return workspace, results

    try:
        outcomes = yield from transact(db, run_all, MIXED_PATIENCE_S if is_hurried else inf)
        for member, outcome in zip(members, outcomes, strict=True):
            member.outcome = outcome
    except KeysWatched:
        if is_hurried:  # the key may be that of a single member
            _unmix(db, name.hottest)
        waiting[:0] = members
        members = []
        turns = MEMBERS_MAX
    except Exception as error:  # noqa: BLE001 - the members raise it
        if is_hurried and isinstance(error, UnavailableError | DeadlineExceeded | StorageError | _NoCommonHome):
            _unmix(db, name.hottest)
        if is_hurried and isinstance(error, UnavailableError | DeadlineExceeded):  # each finds out if it is affected
            waiting[:0] = members
            members = []
        has_script = bool(rows) and any(member.work.has_script for member in members)
        shared = _shared_error(error, has_script=has_script, has_workspace=has_workspace)
        for member in members:
            member.error = shared
        is_outage = not has_script and isinstance(shared, UnavailableError | DeadlineExceeded | OutcomeUnknown)
        # Otherwise each group would wait for the same shard, one after another.
        if is_outage or not members or isinstance(error, TryAgain):
            for member in waiting:
                member.met_outage = is_outage
            members += waiting
            waiting.clear()
    if liveness.met_outage:
        for member in (*members, *waiting):
            member.work.db.liveness.met_outage = True
    for member in members:
        member.ended.set()
    if waiting:
        _start_next(waiting[0].work.db, name, turns)
    else:
        del db.server.commit_groups[name]
    return b""


def _shared_error(error: Exception, *, has_script: bool, has_workspace: bool) -> ShardKVError | None:
    """Return the error for all members. None: nothing was written, and some may succeed alone.

    `has_script`: a script may have asked for other keys. `has_workspace`: the last attempt got as far as its commit.
    """
    if not isinstance(error, ShardKVError):
        if isinstance(error, RedisError) or not has_workspace:
            return None
        log.error("convoy_failed", exc_info=error)
        return internal_error(error)
    if isinstance(error.__cause__, TransactionConflict) or was_abandoned(error):
        return None
    if isinstance(error, UnavailableError | DeadlineExceeded):  # they need the same shards, and have waited for them
        return None if has_script else error
    # A node reports a failure of its disk during a commit as OutcomeUnknown, so a StorageError is a refusal too.
    is_refusal = isinstance(error, RequestError | AuthError | TryAgain | StorageError)
    return None if is_refusal or not has_workspace else error

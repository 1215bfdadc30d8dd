"""Finds the states that have keys, for a restore whose own state has none.

Invariant: unless the operator names its state, a restore stores no key only if no state has any.
"""

import time
from collections.abc import Callable, Iterator
from itertools import islice

from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.series import RecoveryWindow
from shardkv.backup.restoring.choice import Choice, choose_one
from shardkv.backup.restoring.states import KeyspaceState, SavedStates, states_of
from shardkv.backup.results import OnProgress, Progress
from shardkv.backup.times import format_time
from shardkv.errors import InvalidArgument, StorageError
from shardkv.limits import Limits

SHOWN_MAX = 3
"""How many backups are shown, and how many moments of each kind in a recovery window."""


def has_other_states(choice: Choice) -> bool:
    return len(choice.saved.backups) > 1 or any(state.moment for state in choice.states) or _has_changes(choice.saved)


def _has_changes(saved: SavedStates) -> bool:
    try:
        return bool(saved.windows)
    except StorageError:  # the choice has warned of that
        return False


def refuse_if_others_have_keys(
    choice: Choice,
    keyspace: str | None,
    prefix: bytes,
    has_keys: Callable[[KeyspaceState], bool],
    limits: Limits,
    on_progress: OnProgress,
) -> None:
    """Raise InvalidArgument, with the newest states that have keys with the prefix, unless there is none."""
    saved, tried = choice.saved, {state.source for state in choice.states}

    def choices(states: Iterator[KeyspaceState]) -> Iterator[tuple[int, str]]:
        for state in states:
            if keyspace in (None, state.keyspace) and state.source not in tried:
                tried.add(state.source)
                option = f"  {state.option} --keyspace {state.keyspace}"
                try:
                    if has_keys(state):
                        what = "a moment" if state.moment else f"the backup of {format_time(state.taken_ms)}"
                        yield state.taken_ms, f"{option}   {what}"
                except StorageError as error:
                    yield state.taken_ms, f"{option}   may have some. {error.message}"

    clusters = {state.backup.cluster_id for state in choice.states} or {*saved.clusters()}
    windows = [each for each in saved.windows if each.cluster_id in clusters] if _has_changes(saved) else []
    moments = (
        state
        for window in reversed(windows)
        for name in window.keyspaces
        if keyspace in (None, name)
        for state in _likely_moments(saved, window, name, prefix, limits, on_progress)
    )
    backups = (state for backup in reversed(saved.backups) for state in states_of(backup))
    if found := [each for states in (moments, backups) for each in islice(choices(states), SHOWN_MAX)]:
        which = "with this prefix" if prefix else "at all"
        lines = [line for _, line in sorted(found, reverse=True)]
        raise InvalidArgument(
            f"The newest state in {saved.location} has no key {which}, but earlier ones have some.",
            hint=choose_one([*lines, "--dry-run counts the keys of each. To restore no key, pass `--at latest`."]),
        )


def _likely_moments(
    saved: SavedStates, window: RecoveryWindow, keyspace: str, prefix: bytes, limits: Limits, on_progress: OnProgress
) -> Iterator[KeyspaceState]:
    """Yield, newest first, the last moment of a window, some before deletes, and some after writes that still live."""
    now_ms, done = time.time_ns() // 1_000_000, 0
    left = {"delete": SHOWN_MAX, "put": SHOWN_MAX}

    def moment(index: int) -> Iterator[KeyspaceState]:
        if state := saved.in_window(window, keyspace, saved.changes.point_of(window, index)[1]):
            yield state

    def kinds_in(stored: Stored) -> set[str]:
        header, frames = saved.changes.read(stored, limits)
        kinds = {"delete"} if header.point is not None and (header.point.drops or header.point.dropping) else set()
        own = (change for name, changes in frames if name == keyspace for change in changes)
        return kinds | {
            "delete" if value is None else "put"
            for _, key, expiry_ms, value in own
            if key.startswith(prefix) and not 0 < expiry_ms <= now_ms
        }

    yield from moment(len(window.points) - 1)
    first = window.run[0].number
    for index in reversed(range(len(window.points))):
        start = window.points[index - 1].number + 1 if index else first
        objects = window.run[start - first : window.points[index].number + 1 - first]
        kinds = {kind for stored in objects for kind in kinds_in(stored)}
        on_progress(Progress("replaying", done := done + sum(each.size for each in objects)))
        for kind, at in ("put", index), ("delete", index - 1):
            if kind in kinds and left[kind] and at >= 0:
                left[kind] -= 1
                yield from moment(at)
        if not any(left.values()):
            return

"""Chooses the backups or moments to restore, and keeps `prune` away from them.

Invariant: unless the operator names a backup or a time, a restore takes the newest stored state. It refuses, and names
the choices, if that state would only bring back a loss, or if it would replace data and is later than the last backup.
"""

import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.format import BackupDamage, Manifest
from shardkv.backup.location.repository import Location, Repository, open_objects
from shardkv.backup.restoring.states import KeyspaceState, SavedStates, states_of
from shardkv.backup.results import OnProgress, Progress
from shardkv.backup.times import format_time
from shardkv.base.units import counted
from shardkv.control.commands.losses import losses_of
from shardkv.errors import InvalidArgument, StorageError
from shardkv.topology.documents import Loss
from shardkv.topology.view import Topology

PERIODS_SHOWN = 10
PROBLEMS_SHOWN = 3
POLL_S = 0.5


@dataclass(frozen=True)
class Choice:
    """At most one state of each keyspace, all of one cluster."""

    saved: SavedStates
    states: list[KeyspaceState]
    backup: Manifest | None = None
    """Set if the states are those of one backup, which may have no keyspace."""
    warnings: list[str] = field(default_factory=list)
    losses: dict[str, list[Loss]] = field(default_factory=dict)
    """By keyspace: the losses whose keys are to be put back."""
    earlier: dict[str, list[tuple[KeyspaceState, list[Loss]]]] = field(default_factory=dict)
    """By keyspace: the states that the next choices use for its earlier losses."""
    still_lost: list[str] = field(default_factory=list)
    """The keyspaces with lost keys that no choice puts back."""

    @property
    def backups(self) -> list[str]:
        return [self.backup.id] if self.backup else sorted({state.backup.id for state in self.states})


def saved_states(cluster: Cluster, location: Location, points: Collection[Stored] | None = None) -> SavedStates:
    return SavedStates(open_objects(location, cluster.on_progress), cluster, points)


@contextmanager
def held(repository: Repository, ids: list[str], on_progress: OnProgress) -> Iterator[None]:
    """Keep `prune` away from these backups, and add what to do to the errors of damage."""

    def pruned(id: str) -> InvalidArgument:
        hint = "No keyspace was replaced. See `shardkv backup list LOCATION`."
        return InvalidArgument(f"Backup {id} was deleted by `backup prune`.", hint=hint)

    try:
        with ExitStack() as stack:
            for id in ids:
                if not stack.enter_context(repository.held(id)) and repository.has_manifest(id):
                    raise pruned(id)
            yield
    except BackupDamage as error:
        for id in ids:
            if id in repository.finished and repository.is_pruned(id):  # this reader could not announce itself
                raise pruned(id) from error
        find = "No keyspace was replaced. Pass the --id of an intact backup from `shardkv backup verify LOCATION`."
        error.hint = f"{find} {error.hint}" if "steps" in error.detail else find  # the steps free what it took
        raise
    finally:
        repository.warn_of_unmarked(on_progress)


def own_id(topology: Topology) -> str:
    return topology.cluster.cluster_id if topology.cluster is not None else ""


# A backup


def choose_backup(cluster: Cluster, location: Location, id: str, keyspace: str | None) -> Choice:
    saved = saved_states(cluster, location)
    return _of_backup(saved, _read_backup(cluster, saved, id), keyspace, [])


def choose_default(
    cluster: Cluster, location: Location, keyspace: str | None, replaces: Callable[[Collection[str]], bool]
) -> Choice:
    """Return the state for a request that names none. Raises InvalidArgument if only the operator can choose.

    `replaces`: whether a restore of these saved keyspaces would replace data. Such a restore usually undoes a mistake,
    which the later changes contain. But the backup alone lacks all other writes since then.
    """
    saved, topology = saved_states(cluster, location), cluster.topology()
    backup = _read_backup(cluster, saved, None)
    if backup.is_interim and (keyspace is None or keyspace in backup.omitted):
        backup = next((each for each in reversed(saved.backups_of(backup.cluster_id)) if not each.is_interim), backup)
    states = [state for state in states_of(backup) if keyspace in (None, state.keyspace)]
    names = {state.keyspace for state in states}
    try:
        latest, problems = _latest_states(saved, backup.cluster_id, keyspace), saved.all_problems()
        names.update([keyspace] if keyspace else (name for each in saved.clusters() for name in saved.keyspaces(each)))
        has_others = len(saved.clusters()) > 1 or any(each.moment or each.backup.id != backup.id for each in latest)
    except StorageError as error:  # a problem with the changes must not prevent a restore into an empty cluster
        latest, problems, has_others = [], [error.message], False
    # Ask only if it matters: a keyspace that needs a restore may be unavailable, which takes a timeout to find out.
    is_replacing = bool(has_others or problems or saved.unreadable) and replaces(names)
    if has_others and not is_replacing:
        return _latest(saved, topology, None, keyspace, is_named=False)
    _check_cluster(saved, backup, own_id(topology), cluster.on_progress, replaces=is_replacing)
    _check_losses(saved, topology, states, f"--id {backup.id}", is_named=False)
    if is_replacing:
        _check_unchanged(saved, backup, states, latest, problems)
    warnings = [*map(_doubt, problems[:PROBLEMS_SHOWN]), *(_earlier_clusters(saved, backup) if has_others else ())]
    return _of_backup(saved, backup, keyspace, warnings)


def _read_backup(cluster: Cluster, saved: SavedStates, id: str | None) -> Manifest:
    chosen = saved.repository.find(id)
    with held(saved.repository, [chosen], cluster.on_progress):
        return saved.repository.manifest(chosen)


def _of_backup(saved: SavedStates, backup: Manifest, keyspace: str | None, doubts: list[str]) -> Choice:
    states = [state for state in states_of(backup) if keyspace in (None, state.keyspace)]
    warnings = [*(_lacking(saved, backup, name) for name in backup.omitted if keyspace in (None, name)), *doubts]
    if keyspace is not None and not states:
        names = ", ".join(each.name for each in backup.keyspaces) or "none"
        problem = f"Backup {backup.id} has no keyspace {keyspace!r}. It has: {names}."
        raise InvalidArgument(problem, hint=" ".join(warnings))
    return Choice(saved, states, backup, warnings)


def _latest_states(saved: SavedStates, cluster_id: str, keyspace: str | None) -> list[KeyspaceState]:
    if keyspace is None:
        return saved.latest(cluster_id)
    return [state] if (state := saved.last(cluster_id, keyspace)) else []


def _check_unchanged(
    saved: SavedStates, backup: Manifest, states: list[KeyspaceState], latest: list[KeyspaceState], problems: list[str]
) -> None:
    """Raise InvalidArgument unless the backup is known to have all stored changes. An idle `follow` stores none."""
    versions = {state.keyspace: state.versions for state in states}

    def is_changed(state: KeyspaceState) -> bool:
        if state.keyspace in versions:
            return not versions[state.keyspace].includes(state.versions)
        return state.taken_ms > backup.taken_ms

    if changed := [state.taken_ms for state in latest if is_changed(state)]:
        problem = f"{saved.location} has changes after its newest backup, up to {format_time(max(changed))}."
    elif problems:
        problem = f"{saved.location} may have changes after its newest backup. {problems[0]}"
    else:
        return
    choices = [
        "  --at TIME   the last moment up to then; to undo a mistake, a time just before it",
        "  --at latest   the newest stored state, with any mistake in it",
        *([f"  --id {backup.id}   the backup of {format_time(backup.taken_ms)}, without later changes"] * bool(states)),
    ]
    raise InvalidArgument(f"This restore replaces data, and {problem}", hint=choose_one(choices))


def _lacking(saved: SavedStates, backup: Manifest, keyspace: str) -> str:
    state = saved.last(backup.cluster_id, keyspace)
    way = "No other backup has it" if state is None else f"To restore it, pass `{state.option} --keyspace {keyspace}`"
    return f"Backup {backup.id} was taken without keyspace {keyspace}. {way}."


def _earlier_clusters(saved: SavedStates, backup: Manifest) -> Iterator[str]:
    for other in saved.clusters():
        is_replaced = other != backup.cluster_id and saved.has_ended_before(other, backup.cluster_id)
        if is_replaced and not _has_successor(saved, other) and saved.has_data(other):
            yield (
                f"{saved.location} also has the earlier cluster {other[:8]}. If that is the one that was lost, "
                f"pass `--at latest --id {saved.backups_of(other)[-1].id} --replace`."
            )


def _check_cluster(
    saved: SavedStates, newest: Manifest, cluster_id: str, on_progress: OnProgress, *, replaces: bool
) -> None:
    if newest.cluster_id == cluster_id and newest.files:
        return
    others = [each for each in saved.clusters() if each != newest.cluster_id]
    for id, error in saved.unreadable.items():
        if replaces:
            error.hint = f"Nothing was changed. That backup may be the one meant. If not, pass `--id {newest.id}`."
            raise error
        on_progress(Progress("preparing", warning=f"Backup {id} was not considered. {error.message}"))
    if cluster_id in others:
        reason = "is another cluster's, although this cluster has its own there"
    elif not newest.files and any(map(saved.has_data, others)):
        reason = "is empty, while another cluster's has data"
    else:
        return
    latest = {(each.cluster_id, bool(each.files)): each for each in saved.backups}
    backups = sorted(latest.values(), key=lambda each: each.id)
    followed = [each for each in saved.clusters() if saved.windows_of(each)]
    choices = [*(_backup_choice(each, cluster_id) for each in backups), *_latest_choices(saved, followed, cluster_id)]
    raise InvalidArgument(
        f"The newest backup in {saved.location} {reason}.",
        detail={"choices": [each.id for each in backups]},
        hint=choose_one(choices),
    )


def _check_losses(
    saved: SavedStates, topology: Topology, states: list[KeyspaceState], insisting: str, *, is_named: bool
) -> None:
    """Refuse states that lack lost keys, if an earlier one has them. `insisting`: the option that takes them anyway.

    `is_named`: the operator has asked for the latest state, which may be the best one of a lost cluster.
    """
    choices, names, can_put_back = [], [], False
    for state in states:
        cluster_id, name = state.backup.cluster_id, state.keyspace
        pending = losses_of(topology, name) if cluster_id == own_id(topology) else []
        losses = [loss for loss in pending if not state.is_before(loss)] + ([] if is_named else state.losses)
        for loss in sorted(losses, key=lambda each: each.term):
            if earlier := saved.last(cluster_id, name, before=loss):
                choices.append(f"  {earlier.option} --keyspace {name} --replace   all of it, as before the loss")
                names.append(name)
                can_put_back |= loss in pending
                break
    if not names:
        return
    if can_put_back:
        choices.insert(0, "  --lost   only the lost keys, as before the loss; all later writes stay")
    elif saved.windows_of(states[0].backup.cluster_id) and not insisting.startswith("--at latest"):
        choices.insert(0, "  --at latest   the newest stored state, with any keys that were put back since")
    raise InvalidArgument(
        f"The newest {'moment' if any(state.moment for state in states) else 'backup'} in {saved.location} was taken "
        f"after a loss of data in {', '.join(names)}, and would only bring back that loss.",
        hint=choose_one([*choices, f"  {insisting}   this one, without the lost keys"]),
    )


# The newest state


def choose_latest(cluster: Cluster, location: Location, id: str | None, keyspace: str | None) -> Choice:
    """Return the newest state of each keyspace. `id`: any backup of the cluster that is meant."""
    return _latest(saved_states(cluster, location), cluster.topology(), id, keyspace, is_named=True)


def _latest(saved: SavedStates, topology: Topology, id: str | None, keyspace: str | None, *, is_named: bool) -> Choice:
    warnings = doubts_of(saved)
    named = saved.repository.find(id)
    if id is None and saved.clusters():
        cluster_id = _lost_cluster(saved, own_id(topology))
    else:
        cluster_id = saved.repository.manifest(named).cluster_id
    found = {name: saved.last(cluster_id, name) for name in ([keyspace] if keyspace else saved.keyspaces(cluster_id))}
    states = [state for state in found.values() if state is not None]
    if not states:
        what = "keyspace" if keyspace is None else f"keyspace {keyspace!r}"
        problem = f"{saved.location} has no {what} of cluster {cluster_id[:8]}."
        raise InvalidArgument(problem, hint="See `shardkv backup list LOCATION`.")
    if id is None:
        _check_losses(
            saved, topology, states, f"--at latest --id {saved.backups_of(cluster_id)[-1].id}", is_named=is_named
        )
    absent = [name for name in found if found[name] is None]
    warnings += [f"Keyspace {name} is in no backup, and is not restored." for name in absent]
    for state in states:
        for loss in state.losses[-1:]:
            if earlier := saved.last(cluster_id, state.keyspace, before=loss):
                warnings.append(
                    f"Keyspace {state.keyspace} had lost data. Unless `restore --lost` has put those keys back, "
                    "they are only in "
                    f"`{earlier.option} --keyspace {state.keyspace}`."
                )
    return Choice(saved, states, warnings=warnings, still_lost=absent)


def doubts_of(saved: SavedStates) -> list[str]:
    problems = [*saved.all_problems(), *(error.message for error in saved.unreadable.values())]
    return [*map(_doubt, problems[:PROBLEMS_SHOWN])]


def _doubt(problem: str) -> str:
    return f"A later state may have been stored. {problem}"


def _has_successor(saved: SavedStates, cluster_id: str) -> bool:
    return any(saved.was_restored_into(cluster_id, other) for other in saved.clusters() if other != cluster_id)


def _lost_cluster(saved: SavedStates, own: str) -> str:
    """Return the cluster whose newest state is meant. Raises InvalidArgument if there are several.

    `follow` may already be storing the cluster that replaces a lost one, and programs may already write to it.
    """
    candidates = [each for each in saved.with_data(saved.clusters()) if each == own or not _has_successor(saved, each)]
    if own in candidates and not any(saved.has_ended_before(each, own) for each in candidates if each != own):
        return own
    if len(candidates) == 1:
        return candidates[0]
    raise InvalidArgument(
        f"{saved.location} has the data of {len(candidates)} clusters.",
        detail={"choices": [saved.backups_of(each)[-1].id for each in candidates]},
        hint=choose_one(_latest_choices(saved, candidates, own)),
    )


# A moment


def choose_moment(
    cluster: Cluster, location: Location, at_ms: int, shown: str, id: str | None, keyspace: str | None
) -> Choice:
    """Return the last stored moment up to a time. `shown`: that time, for messages. Raises InvalidArgument.

    Only a later moment shows which one that is, so this waits if a running `follow` is about to store it.
    """
    end = time.monotonic() + cluster.timeout_s
    for attempt in itertools.count():
        now_ms, saved = time.time_ns() // 1_000_000, saved_states(cluster, location)
        windows = [each for each in saved.windows if keyspace in (None, *each.keyspaces)]
        id = None if id is None else saved.repository.find(id)
        cluster_id = _followed_cluster(cluster, saved) if id is None else saved.repository.manifest(id).cluster_id
        own = [each for each in windows if each.cluster_id == cluster_id]
        states = {
            name: state
            for each in own
            for name in each.keyspaces
            if each.has(at_ms) and keyspace in (None, name) and (state := saved.in_window(each, name, at_ms, id))
        }
        due = {name for each in own if each.to_ms < at_ms <= now_ms <= each.until_ms for name in each.keyspaces}
        if not {name for name in due if keyspace in (None, name)} - states.keys() or time.monotonic() > end:
            break
        if not attempt:
            cluster.on_progress(Progress("preparing", notice="Waiting until `backup follow` has stored that time."))
        time.sleep(min(POLL_S, cluster.limit.left_s()))
    if not states:
        raise _no_moment(saved, cluster_id, at_ms, shown, id, keyspace)
    warnings = []
    absent = [] if keyspace else [name for name in saved.keyspaces(cluster_id, at_ms) if name not in states]
    for name in absent:
        last = saved.last(cluster_id, name, until_ms=at_ms)
        way = "" if last is None else f" For its last state before that, pass `{last.option} --keyspace {name}`."
        warnings.append(f"Keyspace {name} has no stored moment at that time, and is not restored.{way}")
    return Choice(saved, [states[name] for name in sorted(states)], warnings=warnings, still_lost=absent)


def _followed_cluster(cluster: Cluster, saved: SavedStates) -> str:
    """Return the cluster whose changes are meant: the only one that has stored any key, or else this one."""
    followed = [*dict.fromkeys(window.cluster_id for window in saved.windows)]
    owners = saved.with_data(saved.clusters())
    if len(followed) == 1 and followed[0] in owners:
        return followed[0]
    return owners[0] if len(owners) == 1 else own_id(cluster.topology())


def _no_moment(
    saved: SavedStates, cluster_id: str, at_ms: int, shown: str, id: str | None, keyspace: str | None
) -> InvalidArgument:
    windows = [each for each in saved.windows if keyspace in (None, *each.keyspaces)]
    moments = [saved.changes.moment(saved.repository, each, at_ms) for each in windows if each.has(at_ms)]
    if others := {moment.manifest.id: _backup_choice(moment.manifest, "") for moment in moments if moment}:
        reason = "Only another cluster's changes" if id is None else f"Not backup {id}, but only others"
        latest = _latest_choices(saved, [cluster_id], "") if saved.backups_of(cluster_id) else []
        hint = choose_one([*others.values(), *latest])
        return InvalidArgument(f"{reason} in {saved.location} reach {shown}.", hint=hint)
    periods = [*dict.fromkeys(f"  {format_time(each.from_ms)} to {format_time(each.to_ms)}" for each in windows)]
    what = "moment" if keyspace is None else f"moment of keyspace {keyspace!r}"
    lines = (
        ["These times can be restored:", *periods[-PERIODS_SHOWN:]]
        if periods
        else ["Only times at which `backup follow` ran can be restored."]
    )
    if earlier := [each.to_ms for each in windows if each.cluster_id == cluster_id and each.to_ms < at_ms]:
        lines.append(f"For the last moment before that time, pass `--at {format_time(max(earlier))}`.")
    alternatives = "`--at latest` restores the newest state, and --id any of `shardkv backup list LOCATION`."
    lines += [*saved.problems[:1], alternatives]
    return InvalidArgument(f"{saved.location} has no stored {what} at {shown}.", hint="\n".join(lines))


# Texts


def choose_one(choices: Iterable[str]) -> str:
    return "\n".join(["Nothing was changed. Choose one:", *choices])


def _owner(cluster_id: str, own: str) -> str:
    return "this cluster" if cluster_id == own else f"cluster {cluster_id[:8]}"


def _backup_choice(backup: Manifest, own: str) -> str:
    size = sum(file.size for file in backup.files.values())
    contents = f"{counted(len(backup.keyspaces), 'keyspace')}, {size:,} bytes"
    return f"  --id {backup.id}   {_owner(backup.cluster_id, own)}, {contents}"


def _latest_choices(saved: SavedStates, clusters: Iterable[str], own: str) -> list[str]:
    return [
        f"  --at latest --id {saved.backups_of(each)[-1].id}   {_owner(each, own)}, from "
        f"{format_time(saved.backups_of(each)[0].taken_ms)} to {format_time(saved.last_ms(each))}"
        for each in clusters
    ]

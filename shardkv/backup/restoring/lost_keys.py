"""`restore --lost`: chooses the last state before each accepted loss, and counts what it would put back (F8).

A shard continues after a loss from an older copy, or empty, and gets new writes. So neither side is simply the newer
one, and versions decide for each key. lost_shards.py does the work; only a dry run compares the keys here.
"""

import dataclasses
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from shardkv.backup.location.changes_format import Versions
from shardkv.backup.restoring.choice import Choice, doubts_of, own_id
from shardkv.backup.restoring.diff_restore import BATCH_KEYS, Listeners, join_rows, size_of
from shardkv.backup.restoring.states import KeyspaceState, SavedStates
from shardkv.backup.restoring.swap_checks import SEQNO_BITS
from shardkv.backup.results import Differences
from shardkv.control.commands.losses import all_losses
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import Loss
from shardkv.topology.tokens import TOKEN_OF
from shardkv.topology.view import Topology
lazy from shardkv.client.blocking.client import Client

Losses = Mapping[str, list[Loss]]
"""By keyspace, the latest first."""


# Which state


def pending_losses(topology: Topology, keyspace: str | None) -> Losses:
    """Raises InvalidArgument if there are none."""
    found = {name: losses for name, losses in all_losses(topology).items() if keyspace in (None, name)}
    if not found:
        raise InvalidArgument(
            f"{'This cluster' if keyspace is None else f'Keyspace {keyspace!r}'} has no lost keys to put back.",
            hint="If a node is lost, first accept that, as `shardkv cluster status` advises. If the whole cluster was "
            "lost, pass `--at latest` instead.",
        )
    return found


def choose_before(saved: SavedStates, topology: Topology, losses: Losses, *, whole: bool) -> list[Choice]:
    """Return the last states before these losses. A keyspace that needs several has its latest one first.

    `whole`: return only one state of each keyspace, from before its earliest loss.
    """
    warnings, unsaved = doubts_of(saved), []
    rounds: list[list[tuple[KeyspaceState, list[Loss]]]] = []
    chains = {}
    still_lost = []
    for name, pending in losses.items():
        found, left = _states_before(saved, topology, name, pending)
        chains[name] = found
        still_lost += [name] if left else []
        if any(loss in pending for loss in left):
            unsaved.append(name)
        elif left:
            warnings.append(_lacks_earlier_keys(found[-1][0], f"{saved.location} has no state from before that loss."))
        for number, pair in enumerate(found[-1:] if whole else found):
            rounds += [[]] if number == len(rounds) else []
            rounds[number].append(pair)
    problem = (
        f"{saved.location} has no backup of {', '.join(unsaved)} from between its creation or restore and its loss."
    )
    hint = "To take the keys from another backup or moment, add --id or --at. See `shardkv backup list LOCATION`."
    if not rounds:
        raise InvalidArgument(problem, hint=" ".join([hint, *warnings]))
    warnings += [f"{problem} Those keys are still lost. {hint}"] if unsaved else []
    return [
        Choice(
            saved,
            [state for state, _ in pairs],
            warnings=[] if number else warnings,
            losses={} if whole else {state.keyspace: some for state, some in pairs},
            earlier={} if whole else {name: found[number + 1 :] for name, found in chains.items()},
            still_lost=still_lost,
        )
        for number, pairs in enumerate(rounds)
    ]


def _states_before(
    saved: SavedStates, topology: Topology, name: str, pending: list[Loss]
) -> tuple[list[tuple[KeyspaceState, list[Loss]]], list[Loss]]:
    """Return each state with the losses that it is the last one before, and the losses that have none."""
    first_id = topology.keyspace_documents[name].first_id
    found: dict[str, tuple[KeyspaceState, list[Loss]]] = {}
    queue, left = [*pending], []
    while queue:
        term = max(loss.term for loss in queue)
        together = [*dict.fromkeys(loss for loss in queue if loss.term == term)]
        queue = [loss for loss in queue if loss.term != term]
        state = saved.last(own_id(topology), name, before=together[0], first_id=first_id)
        if state is None:
            left += together
            continue
        found.setdefault(state.option, (state, []))[1].extend(together)
        queue += _lacking(state, together)
    return [*found.values()], left


def _lacking(state: KeyspaceState, losses: list[Loss]) -> list[Loss]:
    """Return the earlier losses within these. Their keys may have been put back after the state, and lost again."""
    pairs = itertools.product(state.losses, losses)
    return [_within(old, new) for old, new in pairs if old.term < new.term and old.overlaps(new.start, new.stop)]


def _lacks_earlier_keys(state: KeyspaceState, remedy: str) -> str:
    return (
        f"At `{state.option}`, keyspace {state.keyspace} lacked the keys of an earlier loss, so they are not put back. "
        f"{remedy}"
    )


def _within(loss: Loss, other: Loss) -> Loss:
    starts: list[Any] = [loss.start, other.start]
    stops: list[Any] = [each.stop for each in (loss, other) if each.stop is not None]
    return loss.within((max(starts), min(stops, default=None)))


def narrow_to_losses(choice: Choice, topology: Topology, losses: Losses, *, whole: bool) -> Choice:
    """Keep only the keyspaces with losses of the states that the operator has named. Raises InvalidArgument."""
    states = [state for state in choice.states if state.keyspace in losses]
    if not states:
        raise InvalidArgument(f"That backup or moment has none of the keyspaces that lost data: {', '.join(losses)}.")
    for state in states:
        if state.backup.cluster_id == own_id(topology) and not state.is_before(losses[state.keyspace][0]):
            raise InvalidArgument(
                f"Keyspace {state.keyspace!r} had already lost its data at `{state.option}`.",
                hint="Leave out --id and --at to get the last state before the loss.",
            )
        if not whole and state.saved.partition != topology.keyspace(state.keyspace).partition:
            raise InvalidArgument(
                f"Keyspace {state.keyspace!r} had another partition at `{state.option}`.",
                hint="Add --replace to restore all of it.",
            )
    repaired = {
        state.keyspace: [
            loss
            for loss in losses[state.keyspace]
            if state.backup.cluster_id != own_id(topology) or state.is_before(loss)
        ]
        for state in states
    }
    lacking = [
        state
        for state in states
        if repaired[state.keyspace] != losses[state.keyspace] or _lacking(state, losses[state.keyspace])
    ]
    absent = [name for name in losses if name not in repaired]
    warnings = [
        *choice.warnings,
        *(_lacks_earlier_keys(state, "See `shardkv backup list LOCATION` for an earlier state.") for state in lacking),
        *(f"That backup or moment lacks keyspace {name}, whose keys are still lost." for name in absent),
    ]
    return Choice(
        choice.saved,
        states,
        warnings=warnings,
        losses={} if whole else repaired,
        still_lost=sorted([*absent, *(state.keyspace for state in lacking)]),
    )


# Which keys


@dataclasses.dataclass(frozen=True)
class LostKeys:
    """The keys that a keyspace has lost, and the state from which they come back."""

    losses: Sequence[Loss]
    versions: Versions
    """The last version of each shard in the saved state."""
    prefix: bytes
    earlier: Sequence[LostKeys] = ()
    """The keys of earlier losses, which are put back next. This state may have stale values of them."""

    def count(
        self, saved: Client[bytes], prove: Callable[[], None], current: Client[bytes], listeners: Listeners
    ) -> Differences:
        """`prove` raises an error if the rows that were read from `saved` are in doubt.

        A scan shows no deletes, so a key that was deleted since the loss counts as added.
        """
        token_of, counts = TOKEN_OF[self.versions.partition], Counter[str]()
        compared_bytes = growth = 0
        for number, (old, new) in enumerate(join_rows(*map(self._rows_with_version, (saved, current)))):
            compared_bytes += size_of(old)
            if number % BATCH_KEYS == 0:
                listeners.on_comparing(number, compared_bytes)
            token: Any = token_of((old or new or (b"",))[0])
            version = new[2] if new else 0
            if not self._terms(token) or (old and any(each._replaces(token, old[2]) for each in self.earlier)):
                continue
            if old is not None and old[2] == version:
                counts["unchanged"] += 1
            elif not self._replaces(token, version):
                counts["newer"] += 1
            else:
                counts["deleted" if old is None else "changed" if version else "added"] += 1
                growth += size_of(old) - size_of(new)
        prove()
        listeners.on_compared(growth)
        return Differences(**counts)

    def has_come_back(self, key: bytes, version: int) -> bool:
        """Return whether a stored key has its value from the state."""
        return self._replaces(TOKEN_OF[self.versions.partition](key), version)

    def is_later(self, key: bytes, version: int) -> bool:
        """Return whether a stored key was written after the state."""
        return version > self.versions.at(TOKEN_OF[self.versions.partition](key))

    def _terms(self, token: Any) -> list[int]:
        """Return the terms of the losses that have hit a token."""
        return [loss.term for loss in self.losses if loss.start <= token and (loss.stop is None or token < loss.stop)]

    def _replaces(self, token: Any, version: int) -> bool:
        """Return whether a key was lost, and the state is at least as new as this version of it."""
        return version <= self.versions.at(token) and version >> SEQNO_BITS < min(self._terms(token), default=0)

    def _rows_with_version(self, db: Client[bytes]) -> Iterator[tuple[bytes, bytes, int]]:
        return iter(db.scan(prefix=self.prefix, with_version=True))

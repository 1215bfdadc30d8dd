"""`restore --lost`: chooses the last state before each accepted loss, and puts back only what the loss took (F8).

A shard continues after a loss from an older copy, or empty, and gets new writes. So neither side is simply the newer
one, and versions decide for each key. A delete leaves no version: a key that was deleted after the state comes back.

Invariant: no key gets an older value than it has. Each write requires the version that was compared.
"""

import dataclasses
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import msgspec

from shardkv.backup.location.changes_format import Versions
from shardkv.backup.restoring.choice import Choice, doubts_of, own_id
from shardkv.backup.restoring.put_back import BATCH_BYTES, BATCH_KEYS, Listeners, join_rows, rows_with_ttl, size_of
from shardkv.backup.restoring.replay import Spool
from shardkv.backup.restoring.states import KeyspaceState, SavedStates
from shardkv.backup.restoring.switch import SEQNO_BITS
from shardkv.backup.results import Differences, Progress
from shardkv.control.commands.losses import all_losses
from shardkv.errors import ConditionFailed, InvalidArgument
from shardkv.topology.documents import Loss
from shardkv.topology.tokens import TOKEN_OF
from shardkv.topology.view import Topology
from shardkv.wire.frames import encode
from shardkv.write_batch import WriteBatch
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
    return Loss(max(starts), min(stops, default=None), loss.term)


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


class _SpooledWrite(msgspec.Struct, array_like=True):
    key: bytes
    if_version: int
    """0: the key is absent."""
    value: bytes | None = None
    """None: a delete."""
    expires_at: float = 0.0
    """On the monotonic clock."""
    growth: int = 0
    """The bytes that it adds to the keyspace."""

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value or b"")

    @property
    def effect(self) -> str:
        return "deleted" if self.value is None else "changed" if self.if_version else "added"


_decode_writes = msgspec.msgpack.Decoder(list[_SpooledWrite]).decode


@dataclasses.dataclass(frozen=True)
class LostKeys:
    """The keys that a keyspace has lost, and the state from which they come back."""

    losses: Sequence[Loss]
    versions: Versions
    """Of the state."""
    prefix: bytes
    earlier: Sequence[LostKeys] = ()
    """Those of earlier losses, which are put back next. This state may have stale values of them."""

    def put_back(
        self,
        saved: Client[bytes],
        prove: Callable[[], None],
        current: Client[bytes],
        listeners: Listeners,
        *,
        dry_run: bool,
    ) -> Differences:
        """`prove` raises an error if the rows that were read from `saved` are in doubt."""
        with closing(Spool()) as spool:
            counts, pieces = Counter[str](), []
            total_bytes = growth = 0
            for writes in _in_batches(self._writes(saved, current, counts, listeners)):
                counts.update(write.effect for write in writes)
                total_bytes += sum(write.size for write in writes)
                growth += sum(write.growth for write in writes)
                pieces += [] if dry_run else [spool.add(encode(writes))]
            prove()
            listeners.on_compared(growth)
            done = done_bytes = 0
            for piece in pieces:
                writes = _decode_writes(spool.read(*piece))
                for overtaken in _send(current, writes):
                    counts[overtaken.effect] -= 1
                    counts["newer"] += 1
                listeners.on_written([write.key for write in writes])
                done += len(writes)
                done_bytes += sum(write.size for write in writes)
                listeners.on_progress(Progress("writing", done, bytes_done=done_bytes, bytes_total=total_bytes))
        return Differences(**counts)

    def _writes(
        self, saved: Client[bytes], current: Client[bytes], counts: Counter[str], listeners: Listeners
    ) -> Iterator[_SpooledWrite]:
        """Yield the writes that are due, and count the keys that need none."""
        token_of = TOKEN_OF[self.versions.partition]
        # A scan returns either TTLs or versions. A key that only one of them has seen has just expired.
        halves = join_rows(rows_with_ttl(saved, self.prefix), self._rows_with_version(saved))
        saved_rows = ((*timed, versioned[2]) for timed, versioned in halves if timed and versioned)
        compared_bytes = 0
        for number, (old, new) in enumerate(join_rows(saved_rows, self._rows_with_version(current))):
            compared_bytes += size_of(old)
            if number % BATCH_KEYS == 0:
                listeners.on_comparing(number, compared_bytes)
            key = (old or new or (b"",))[0]
            token: Any = token_of(key)
            version = new[2] if new else 0
            if not self._terms(token):
                continue
            if old is not None and any(each._replaces(token, old[3]) for each in self.earlier):
                continue  # with a new version, a stale value would count as newer
            if old is not None and old[3] == version:
                counts["unchanged"] += 1
            elif not self._replaces(token, version):
                counts["newer"] += 1
            else:
                value, expires_at = (None, 0.0) if old is None else old[1:3]
                yield _SpooledWrite(key, version, value, expires_at, size_of(old) - size_of(new))

    def _terms(self, token: Any) -> list[int]:
        """Return the terms of the losses that have hit a token."""
        return [loss.term for loss in self.losses if loss.start <= token and (loss.stop is None or token < loss.stop)]

    def _replaces(self, token: Any, version: int) -> bool:
        """Return whether a key was lost, and the state is at least as new as this version of it."""
        return version <= self.versions.at(token) and version >> SEQNO_BITS < min(self._terms(token), default=0)

    def _rows_with_version(self, db: Client[bytes]) -> Iterator[tuple[bytes, bytes, int]]:
        return iter(db.scan(prefix=self.prefix, with_version=True))


def _in_batches(writes: Iterator[_SpooledWrite]) -> Iterator[list[_SpooledWrite]]:
    batch, size = list[_SpooledWrite](), 0
    for write in writes:
        batch.append(write)
        size += 2 * len(write.key) + len(write.value or b"")  # the key is also in the condition
        if size >= BATCH_BYTES or len(batch) >= BATCH_KEYS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _send(db: Client[bytes], writes: list[_SpooledWrite]) -> list[_SpooledWrite]:
    """Apply the writes, except those whose keys were written since the comparison. Return these."""
    batch, now = WriteBatch[bytes](), time.monotonic()
    for write in writes:
        if write.value is None:
            batch.delete(write.key)
        else:
            batch.put(write.key, write.value, ttl=max(0.001, write.expires_at - now))
    try:
        db.write(batch, if_versions={write.key: write.if_version for write in writes}, atomic=True)
    except ConditionFailed:
        half = len(writes) // 2
        return _send(db, writes[:half]) + _send(db, writes[half:]) if half else writes
    return []

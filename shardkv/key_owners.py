"""Says which table, queue or log owns a key or a range, for the tools that write or delete plain keys.

Each layer supplies its part as a `KeyOwner`, in its ownership.py. Plain calls of a program, and the applier of a
standby, ask nothing.

Invariant: a tool leaves each owner that it touches consistent, or is refused before its first row. A check that cannot
read what it needs raises that error.

The tests are in tests/shardkv/test_key_owners.py.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from shardkv.base.units import key_option
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, UniqueViolation, from_wire
from shardkv.layers.blocking import RawStore
from shardkv.layers.owners import KeyOwner, OnRepairing, starting_with
from shardkv.logs.ownership import LogOwner
from shardkv.queues.ownership import QueueOwner
from shardkv.tables.ownership import TableOwner
from shardkv.wire.spans import Span, contains, next_prefix, outside, overlap

KINDS: tuple[type[KeyOwner], ...] = QueueOwner, LogOwner, TableOwner
"""Tables come last, since only a search of all keys finds them."""
PAGE_KEYS = 1000


def possible_prefixes(keys: Sequence[bytes]) -> set[bytes]:
    """Return the prefixes of the owners that these keys could have, by their form."""
    return {found[0] for kind in KINDS for found in filter(None, map(kind.KEY.match, keys))}


def owners_with(db: RawStore, prefixes: Collection[bytes]) -> list[KeyOwner]:
    """Return the tables, queues and logs that exist with these prefixes. Their `owns` decides about each key."""
    by_kind = {kind: sorted(filter(kind.PREFIX.fullmatch, prefixes)) for kind in KINDS}
    return [owner for kind, own in by_kind.items() if own for owner in kind.existing(db, own)]


def search(db: RawStore, span: Span, kinds: Iterable[type[KeyOwner]] = KINDS) -> Iterator[list[KeyOwner]]:
    """Find the owners that may have keys in a range, and yield those of each page that it reads.

    Nothing lists them. The search skips the keys that share a start such as `user:`, and reads all others.
    """
    if at_bounds := _divided_by(span).keys():
        yield owners_with(db, at_bounds)
    for kind in kinds:
        rest, seen = overlap(span, kind.SPACE), set[bytes]()
        while rest and (keys := [*db.scan(*rest, limit=PAGE_KEYS, keys_only=True)]):
            matches = filter(None, [*map(kind.KEY.match, keys), kind.PREFIX.match(keys[-1])])
            prefixes = {found[0] for found in matches}
            yield owners_with(db, prefixes - seen - at_bounds)
            same = kind.SAME_OWNER.match(keys[-1])
            position = next_prefix(same[0]) if same else keys[-1] + b"\0"
            rest = overlap(rest, (position, None)) if position and len(keys) == PAGE_KEYS else None
            seen = prefixes


def _divided_by(span: Span) -> dict[bytes, type[KeyOwner]]:
    """Return the prefixes of the owners of which a range could have only a part. One of its bounds is inside each."""
    bounds = filter(None, span)
    prefixes = {found[0]: kind for bound in bounds for kind in KINDS if (found := kind.PREFIX.match(bound))}
    touched = [prefix for prefix in prefixes if overlap(span, starting_with(prefix))]
    return {prefix: prefixes[prefix] for prefix in touched if not contains(span, starting_with(prefix))}


def check_delete(db: RawStore, span: Span, *, repairs: bool) -> list[KeyOwner]:
    """Raise InvalidArgument if deleting a range would break an owner. Return those that need `repair_all` afterward.

    `repairs`: whether the caller can do that.
    """
    due = []
    for prefix, kind in _divided_by(span).items():
        try:
            owners = kind.existing(db, [prefix])
        except AuthError as error:  # the grant may cover only this range, as that of a tenant does
            if any(map(kind.KEY.match, db.scan(*span, keys_only=True))):
                problem = f"Cannot tell whether the range has only a part of a {kind.KIND}. {error.message}"
                raise AuthError(problem, hint=f"Nothing was deleted. {error.hint}") from error
            continue
        for owner in owners:
            if owner.can_repair(span) and (repairs or not owner.needs_repair):
                due += [owner] * any(overlap(span, each) for each in owner.spans)
            elif owner.has_keys(db, [span]) and owner.has_keys(db, outside(owner.whole, span)):
                with_entries = "Use `delete-range`, which also deletes their index entries."
                way = with_entries if owner.can_repair(span) else kind.HOW_TO_DELETE
                whole = key_option("--prefix", prefix)
                raise InvalidArgument(
                    f"The range has only some keys of {owner}, and deleting them would break it.",
                    detail={kind.KIND: owner.name},
                    hint=f"Nothing was deleted. {way} To delete all of it, pass only `{whole}`.",
                )
    return due


def check_restore(db: RawStore | None, prefix: bytes) -> list[KeyOwner]:
    """Like `check_delete`, for putting back the saved keys with a prefix. `db`: None if it does not exist yet."""
    span, due = starting_with(prefix), []
    for own_prefix, kind in _divided_by(span).items():
        owner = kind.at_risk(db, own_prefix, span)
        if owner is not None and any(overlap(span, each) for each in owner.spans):
            if not owner.can_repair(span):
                raise InvalidArgument(
                    f"The prefix has only some keys of {owner}, and restoring them would break it.",
                    detail={kind.KIND: owner.name},
                    hint=f"Nothing was changed. To restore all of it, pass `{key_option('--prefix', own_prefix)}`.",
                )
            due.append(owner)
    return due


def repair_all(db: RawStore, owners: Iterable[KeyOwner], span: Span, on_progress: OnRepairing, done: str) -> None:
    """Repair owners after plain writes to a range. `done`: says in each error what the tool has changed."""
    errors: list[ShardKVError] = []
    for owner in owners:
        try:
            if owner.needs_repair:
                owner.repair(db, span, on_progress)
        except (InvalidArgument, UniqueViolation) as error:
            errors.append(error)
        except ShardKVError as error:
            error.message = f"{done}, but the repair of {owner} has failed. {error.message}"
            if isinstance(owner, TableOwner):
                error.hint = f"{error.hint} To finish it, run `shardkv table verify {owner.name} --repair`.".lstrip()
            raise
    if errors:
        lines = [f"{done}, but that has left conflicts:", *(error.message for error in errors)]
        hint = " ".join(dict.fromkeys(error.hint for error in errors))
        raise from_wire(errors[0].code, "\n".join(lines), errors[0].detail, hint)

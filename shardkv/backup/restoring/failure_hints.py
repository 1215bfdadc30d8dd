"""What the operator can do about a restore that has failed or was interrupted."""

from shardkv.backup.location.format import BackupDamage
from shardkv.errors import ShardKVError
from shardkv.topology.remedies import Advice, Part, Step, advice, advice_of, advised


def how_to_continue(option: str) -> str:
    """`option` selects the same state again, if the command alone may not: "10m" and "the newest" move on."""
    return f"To continue the restore, repeat the command{f' with `{option}`' if option else ''}."


def how_to_free(stagings: list[str]) -> Advice:
    drops: list[Part] = []
    for name in stagings:
        drops += [", and " if drops else "", Step("drop_keyspace", keyspace=name)]
    return advice("To free the space that it has taken, ", *drops, ".")


def add_failure_hints(error: ShardKVError, option: str, stagings: list[str]) -> None:
    """Add to the hint of an error what it does not say yet. `stagings`: those that the restore has left."""
    steps = advice_of(error).steps
    parts: list[str | Advice] = []
    if not isinstance(error, BackupDamage):  # that cannot be continued, and `held` says what to do instead
        parts += [Advice(error.hint, steps)] if error.hint else []
        parts += [] if Step("restore") in steps else [how_to_continue(option)]
    if unnamed := [name for name in stagings if Step("drop_keyspace", keyspace=name) not in steps]:
        parts.append(how_to_free(unnamed))
    if parts:
        advised(error, parts[0], *((" ", part) for part in parts[1:]))

"""Is a history of transactions strictly serializable? It is if it is linearizable with all keys as one object."""

from dataclasses import dataclass

from tests.worlds import linearizability
from tests.worlds.linearizability import IMPOSSIBLE, NotLinearizable

STEPS_MAX = 200_000


@dataclass(frozen=True, slots=True)
class Add:
    amount: int
    at_least: int | None = None


@dataclass(frozen=True, slots=True)
class Append:
    """Adds (key, value) to a log, which counts as one key with a tuple of entries. `key`: None if it is unknown."""

    value: bytes
    key: bytes | None = None


@dataclass(frozen=True, slots=True)
class Below:
    """A read that shows only this much of a number: an addition was refused."""

    bound: int


def _shows(value, read):
    return int(value or 0) < read.bound if isinstance(read, Below) else value == read


@dataclass(frozen=True, slots=True)
class Effect:
    """The action of an operation: (key, value) pairs. None is an absent key; a write may be an `Add` or `Append`."""

    reads: tuple
    writes: tuple = ()


def check(operations):
    """Raise NotLinearizable unless some order that respects real time explains all reads; or Undecided."""
    try:
        linearizability.check(operations, _Keys(), steps_max=STEPS_MAX)
    except NotLinearizable as error:
        raise NotLinearizable(f"The transactions have no serial order. {error}") from None


class _Keys:
    """A state is a set of (key, value)."""

    initial = frozenset()

    def prepare(self, operations):
        logs = (read for each in operations for _, read in each.action.reads if isinstance(read, tuple))
        self._keys_of_entries = {value: key for log in logs for key, value in log}
        return list(operations)

    def step(self, state, action, result):
        values = dict(state)
        if not all(_shows(values.get(key), read) for key, read in action.reads):
            return IMPOSSIBLE
        if not action.writes:
            return state
        for key, value in action.writes:
            values[key] = self._after(values.get(key), value)
            if values[key] is IMPOSSIBLE:
                return IMPOSSIBLE
        return frozenset(row for row in values.items() if row[1] is not None)

    def _after(self, before, write):
        if isinstance(write, Add):
            total = int(before or 0) + write.amount
            return IMPOSSIBLE if write.at_least is not None and total < write.at_least else b"%d" % total
        if isinstance(write, Append):
            key = write.key or self._keys_of_entries.get(write.value)
            is_in_order = not (key and before and before[-1][0]) or before[-1][0] < key
            return (*(before or ()), (key, write.value)) if is_in_order else IMPOSSIBLE
        return write

    def is_read(self, action, result):
        return not action.writes

    def only_in(self, action, result):
        return IMPOSSIBLE

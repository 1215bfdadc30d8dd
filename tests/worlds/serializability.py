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
class Below:
    """A read that shows only this much of a number: an addition was refused."""

    bound: int


def _shows(value, read):
    return int(value or 0) < read.bound if isinstance(read, Below) else value == read


@dataclass(frozen=True, slots=True)
class Effect:
    """The action of an operation. Both are (key, value) pairs. None is an absent key; a write may be an `Add`."""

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
        return list(operations)

    def step(self, state, action, result):
        values = dict(state)
        if not all(_shows(values.get(key), read) for key, read in action.reads):
            return IMPOSSIBLE
        if not action.writes:
            return state
        for key, value in action.writes:
            values[key] = b"%d" % (int(values.get(key, 0)) + value.amount) if isinstance(value, Add) else value
            if isinstance(value, Add) and value.at_least is not None and int(values[key]) < value.at_least:
                return IMPOSSIBLE
        return frozenset(row for row in values.items() if row[1] is not None)

    def is_read(self, action, result):
        return not action.writes

    def only_in(self, action, result):
        return IMPOSSIBLE

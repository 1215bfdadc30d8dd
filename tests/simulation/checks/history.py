"""What the clients and the operator did and saw, and the check that some order of it explains every result.

The state of a key is its value in each *place*: a keyspace or a backup. A backup and a restore copy it from one place
to another at one moment of their call. After an accepted loss, the key may have any earlier value.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial

from tests.simulation.world import scheduler
from tests.worlds import linearizability
from tests.worlds.linearizability import FOREVER, IMPOSSIBLE, UNKNOWN, NotLinearizable, Operation

ANY = "any earlier value"


@dataclass(frozen=True, slots=True)
class Action:
    """`verb`: get, put, incr, swap (a put if the value is `other`), copy (from the place `other`), or lose."""

    verb: str
    place: str
    value: object = None
    other: object = None


class History:
    def __init__(self):
        self._calls = defaultdict(list)
        self._events = []
        """What the operator did to many keys: an operation, and which keys it covers."""
        self._failed = {}
        """By keyspace: the event of a failed command, as long as the metadata shows no effect of it."""
        self._keyspaces, self._changed_at, self._dropped = {}, {}, set()
        self._numbers = defaultdict(list)
        self._suspicions = []
        self.checked_calls = 0
        """Those whose callers know the right result."""
        self.is_void = False
        """Whether the faults have gone beyond what the product promises to survive."""

    def add(self, key, action, result, call, who=""):
        """Record a call that ends now. `result` may be UNKNOWN."""
        end = FOREVER if result == UNKNOWN else scheduler.peek()
        self._calls[key].append((Operation(key, action, result, call, end, who), scheduler.peek()))

    def add_event(self, action, call, *, is_known, covers=lambda key: True):
        end = scheduler.peek() if is_known else FOREVER
        self._events.append((Operation("", action, None if is_known else UNKNOWN, call, end, "operator"), covers))

    def add_failure(self, action, call, *, covers):
        """Record a command that has failed. It excuses nothing until the metadata shows its keyspace dropped or new."""
        self._failed[action.place] = partial(self.add_event, action, call, is_known=False, covers=covers)
        if self._changed_at.get(action.place, 0) > call:
            self._failed.pop(action.place)()

    def has_changed_keyspaces(self, *, since):
        return any(at > since for at in self._changed_at.values())

    def end_events(self, keyspace):
        """Record that a keyspace is new. What earlier commands may have done to it has happened by now."""
        self._failed.pop(keyspace, None)
        for index, (each, covers) in enumerate(self._events):
            if each.action.place == keyspace and not each.known and each.who == "operator":
                self._events[index] = replace(each, result=None, end=scheduler.peek()), covers

    def observe(self, topology):
        keyspaces = {name: each.first_id for name, each in topology.keyspace_documents.items() if not each.dropped}
        for name in sorted(keyspaces.keys() | self._keyspaces.keys()):
            if keyspaces.get(name) != self._keyspaces.get(name):
                self._changed_at[name] = scheduler.peek()
                self._failed.pop(name, lambda: None)()
                self._dropped |= {name} - keyspaces.keys()
        self._keyspaces = keyspaces

    def allow_revivals(self):
        """Record that the metadata is rebuilt or put back, which may take back the drop of a keyspace."""
        for name in sorted(self._dropped):
            for verb in ("put", "lose"):
                action = Action(verb, name)
                self._events.append((Operation("", action, UNKNOWN, scheduler.peek(), FOREVER, "rebuild"), _everything))

    def events(self):
        """Return what the operator did to many keys."""
        return [each for each, _ in self._events]

    def add_moment(self, action, start, end):
        """Record a copy that was made at a known time."""
        self._events.append((Operation("", action, None, start, end, "follow"), lambda key: True))

    def add_number(self, keyspace, key, number, call):
        """Record a version or a fencing number. It must exceed those of earlier calls, unless the keyspace is new."""
        created = [each for each, _ in self._events if each.action == Action("put", keyspace)]
        for earlier, earlier_call, earlier_end in () if self.is_void else self._numbers[keyspace, key]:
            if earlier_end < call and number <= earlier and not any(each.end > earlier_call for each in created):
                scheduler.found(f"The version of {key!r} in {keyspace} went back: {number:#x} after {earlier:#x}.")
                break
        self._numbers[keyspace, key].append((number, call, scheduler.peek()))

    def suspect(self, finding, *, since, keyspace="default"):
        """Report a finding at the end, unless the operator may have replaced or lost data from `since` until now."""
        self._suspicions.append((finding, keyspace, since, scheduler.peek()))

    @property
    def calls(self):
        return self.checked_calls + sum(map(len, self._calls.values()))

    def check(self):
        for finding, keyspace, start, end in () if self.is_void else self._suspicions:
            if not any(
                each.action.place == keyspace and each.call < end and start < each.end for each in self.events()
            ):
                scheduler.found(f"At {end - scheduler.START_S:.4f}: {finding}")
        for key, calls in () if self.is_void else self._calls.items():
            events = [replace(each, key=key) for each, covers in self._events if covers(key)]
            operations = [each for each, _ in calls] + events + _repeated(calls, events)
            try:
                linearizability.check(operations, _Places(), steps_max=100_000)
            except NotLinearizable as error:
                scheduler.found(str(error))
                return
            except linearizability.Undecided:
                scheduler.note(f"UNDECIDED {key!r}")


def _everything(key):
    return True


def _repeated(calls, events):
    """A write whose retries span a restore or a loss may be applied to both the old and the new data."""
    return [
        replace(write, result=UNKNOWN, end=FOREVER)
        for write, end in calls
        if write.action.verb != "get"
        and any(
            each.action.place == write.action.place and each.call < end and write.call < each.end for each in events
        )
    ]


class _Places:
    """The model of one key. A state is a set of (place, value)."""

    initial = frozenset()

    def prepare(self, operations):
        self._has_loss = any(each.action.verb == "lose" for each in operations)
        puts = {each.action.value for each in operations if each.action.verb in ("put", "swap")}
        seen = {each.result for each in operations if each.action.verb == "get"}
        for each in operations:
            if each.action.verb == "get" and isinstance(each.result, bytes) and each.result not in puts:
                raise NotLinearizable(f"Key {each.key!r} has a value that was never written to it:\n  {each}")
        seen |= {None, *(each.action.other for each in operations)}
        return [  # values that were never read are all alike, which keeps the search short
            each
            if each.action.value in seen
            else replace(each, action=replace(each.action, value=linearizability.UNSEEN))
            for each in operations
        ]

    def step(self, state, action, result):
        values = dict(state)
        value = values.get(action.place)
        match action.verb:
            case "get" if value in (result, ANY):
                value = result
            case "put":
                value = action.value
            case "swap" if value in (action.other, ANY):
                value = action.value
            case "incr" if value == ANY:
                value = ANY if result == UNKNOWN else result
            case "incr" if result in ((value or 0) + 1, UNKNOWN):
                value = (value or 0) + 1
            case "copy":
                value = values.get(action.other)
            case "lose":
                value = ANY
            case _:
                return IMPOSSIBLE
        return frozenset((place, each) for place, each in (values | {action.place: value}).items() if each is not None)

    def is_read(self, action, result):
        return action.verb == "get" and not self._has_loss  # a read settles ANY

    def only_in(self, action, result):
        return IMPOSSIBLE

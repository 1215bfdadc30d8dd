"""What the clients and the operator did and saw, and the check that some order of it explains every result.

The state of a key is its value in each *place*: a keyspace, a backup, or the disk of a keyspace. A backup and a restore
copy it from one place to another at one moment of their call. After an accepted loss, the key may have any earlier
value. After a power loss, it has the value that it had at one moment since the last promised sync, or since the last
backup if that is later.
"""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from tests.simulation.checks import waivers
from tests.simulation.checks.extents import EVERYTHING, Extent
from tests.simulation.world import scheduler
from tests.worlds import linearizability
from tests.worlds.linearizability import FOREVER, IMPOSSIBLE, UNKNOWN, NotLinearizable, Operation, Undecided

ANY = "any earlier value"
DISK = "disk of "
LOSSES = {"no_witness", "accepted_loss", "power_loss", "revival"}
"""The waivers of events that take data back without a command to do so."""
FORGET_WRITE_IDS = {*LOSSES, "replaced_keyspace", "new_keyspace"}
"""The waivers of events after which a retry may be applied again."""
STEPS_MAX = 500_000


@dataclass(frozen=True, slots=True)
class Action:
    """`verb`: get, put, incr, swap (a put if the value is `other`), copy (from the place `other`), lose, or
    maybe_delete.
    """

    verb: str
    place: str
    value: object = None
    other: object = None


@dataclass(frozen=True)
class Event:
    """What the operator or a fault did to many keys, at one moment from `call` to `end`."""

    action: Action
    call: float
    end: float
    """FOREVER: it may happen at any later time, or never."""
    extent: Extent = EVERYTHING
    waiver: str = ""
    """The one that lets it excuse a wrong result of a workload. Empty: it changes no keyspace."""
    spares_before: float = 0.0
    """The writes that were acknowledged before this time remain."""

    def overlaps(self, start, end):
        return self.call < end and start < self.end

    def on(self, key):
        return Operation(key, self.action, UNKNOWN if self.end == FOREVER else None, self.call, self.end, self.waiver)


@dataclass(frozen=True)
class _Suspicion:
    finding: str
    keyspace: str
    keys: tuple
    prefixes: tuple
    since: float
    written_until: float
    at: float
    waivers: set | None

    def is_excused_by(self, event):
        return (
            event.action.place == self.keyspace
            and (event.waiver in self.waivers if self.waivers else event.waiver)
            and event.overlaps(self.since, self.at)
            and event.spares_before <= self.written_until
            and (any(map(event.extent.covers, self.keys)) or any(map(event.extent.overlaps_prefix, self.prefixes)))
        )


class History:
    def __init__(self):
        self._calls = defaultdict(list)
        self.events = []
        self.on_copy = []
        """Calls that learn of each backup and moment."""
        self._failed = {}
        """By keyspace: the event of a failed command, as long as the metadata shows no effect of it."""
        self._keyspaces, self._changed_at = {}, {}
        self._kinds, self._kind_changed_at = {}, {}
        self._dropped = {}
        """By keyspace: the revision of its last drop."""
        self._range_drops, self._drop_jobs = set(), {}
        """The keyspaces and prefixes that the operator has asked to drop; and by job, the index of its event."""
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

    def add_number(self, keyspace, key, number, call):
        """Record a version or a fencing number. It must exceed those of earlier calls, unless the keyspace is new."""
        for earlier, earlier_call, earlier_end in self._numbers[keyspace, key]:
            if earlier_end < call and number <= earlier:
                finding = f"The version of {key!r} in {keyspace} went back: {number:#x} after {earlier:#x}."
                excuses = {"new_keyspace", "revival"}
                self.suspect(finding, since=earlier_call, keyspace=keyspace, keys=[key], waivers=excuses)
        self._numbers[keyspace, key].append((number, call, scheduler.peek()))

    def suspect(self, finding, *, since, keys=(), prefixes=(), keyspace="default", written_until=FOREVER, waivers=None):
        """Report a finding at the end, unless an event from `since` until now concerns one of these keys or prefixes.

        `written_until`: when the last write of the keys has ended. `waivers`: those that can apply; by default all.
        """
        assert keys or prefixes, "A suspicion must name its keys."
        times = since, written_until, scheduler.peek()
        self._suspicions.append(_Suspicion(finding, keyspace, (*keys,), (*prefixes,), *times, waivers))

    @property
    def calls(self):
        return self.checked_calls + sum(map(len, self._calls.values()))

    # Commands

    def add_copy(self, place, keyspace, call, end):
        """Record a backup or a moment. It must not be ahead of the disks."""
        self.events.append(Event(Action("copy", place, other=keyspace), call, end))
        for listener in self.on_copy:
            listener()

    def add_event(self, action, call, waiver, *, is_known, extent=EVERYTHING):
        self.events.append(Event(action, call, scheduler.peek() if is_known else FOREVER, extent, waiver))

    def add_failure(self, action, call, waiver):
        """Record a command that has failed. It excuses nothing until the metadata shows its keyspace dropped or new."""
        self._failed[action.place] = partial(self.add_event, action, call, waiver, is_known=False)
        if self._changed_at.get(action.place, 0) > call:
            self._failed.pop(action.place)()

    def add_range_drop(self, keyspace, prefix):
        """Record that the operator asks for one. It excuses nothing before the metadata has its job, or after that."""
        self._range_drops.add((keyspace, prefix))

    def has_changed_keyspaces(self, *, since):
        return any(at > since for at in self._changed_at.values())

    def has_changed_kind(self, keyspace, *, since=0):
        """That expires its watches."""
        return keyspace in self._kind_changed_at and self._kind_changed_at[keyspace] > since

    def end_events(self, keyspace):
        """Record that a keyspace is new. What earlier commands may have done to it has happened by now."""
        self._failed.pop(keyspace, None)
        for index, each in enumerate(self.events):
            if each.action.place == keyspace and each.end == FOREVER and each.waiver != "revival":
                self.events[index] = replace(each, end=scheduler.peek())

    def observe(self, topology):
        keyspaces = {name: each.first_id for name, each in topology.keyspace_documents.items() if not each.dropped}
        for name in sorted(keyspaces.keys() | self._keyspaces.keys()):
            if keyspaces.get(name) != self._keyspaces.get(name):
                self._changed_at[name] = scheduler.peek()
                self._failed.pop(name, lambda: None)()
                if name not in keyspaces:
                    self._dropped[name] = topology.revision
        for name, document in topology.keyspace_documents.items():
            if self._kinds.setdefault(name, document.partition) != document.partition:
                self._kinds[name], self._kind_changed_at[name] = document.partition, scheduler.peek()
        self._keyspaces = keyspaces
        for job in topology.jobs.values() if self._range_drops else ():
            self._observe_job(job)

    def _observe_job(self, job):
        target = job.args.get("drop"), job.args.get("start")
        if target not in self._range_drops:
            return
        if (identity := (job.id, job.created_ms)) not in self._drop_jobs:
            self._drop_jobs[identity] = len(self.events)
            action, extent = Action("put", target[0]), Extent(target[1])
            self.add_event(action, scheduler.peek(), "changed_range", is_known=False, extent=extent)
        event = self.events[index := self._drop_jobs[identity]]
        if job.ended_ms and event.end == FOREVER:
            action = event.action if job.state == "done" else replace(event.action, verb="maybe_delete")
            self.events[index] = replace(event, action=action, end=scheduler.peek())

    # Faults

    def add_power_loss(self, keyspace, extent, synced_until):
        """Record that these keys may go back now, to their state at some time from `synced_until` on."""
        now = scheduler.peek()
        self.events.append(Event(Action("copy", DISK + keyspace, other=keyspace), synced_until, now - 1e-9, extent))
        action = Action("copy", keyspace, other=DISK + keyspace)
        self.events.append(Event(action, now, now, extent, "power_loss", spares_before=synced_until))

    def allow_revivals(self, known_revision):
        """Record that the metadata is rebuilt or put back. `known_revision`: the last that a node has saved."""
        for name, revision in sorted(self._dropped.items()):
            for verb in ("put", "lose") if revision > known_revision else ():
                self.add_event(Action(verb, name), scheduler.peek(), "revival", is_known=False)

    # The check

    def check(self):
        if self.is_void:
            waivers.apply("no_promise")
            return
        for each in self._suspicions:
            if excuse := next(filter(each.is_excused_by, self.events), None):
                waivers.apply(excuse.waiver)
            else:
                scheduler.found(f"At {each.at - scheduler.START_S:.4f}: {each.finding}")
        try:
            for key, calls in self._calls.items():
                self._check_key(key, calls)
        except (NotLinearizable, Undecided) as error:
            scheduler.found(str(error))

    def _check_key(self, key, calls):
        """Try without the waivers first, to count those that are needed."""
        events = [each for each in self.events if each.extent.covers(key)]
        operations = [each for each, _ in calls]
        repeated, causes = _repeated(calls, events)
        commands = [each for each in events if each.waiver not in LOSSES and not each.action.place.startswith(DISK)]
        if repeated or commands != events:
            try:
                linearizability.check(operations + _on(key, commands), _Places(), steps_max=STEPS_MAX // 100)
                return
            except NotLinearizable, Undecided:
                waivers.apply(*({each.waiver for each in events} & LOSSES or causes))
        operations += _on(key, events)
        # A repeated increment can stand in for any other, so a crowd of them has too many orders. Most are not needed.
        for count in (each for each in (0, 1, 2, 4) if each < len(repeated)):
            with suppress(NotLinearizable, Undecided):
                linearizability.check(operations + repeated[:count], _Places(), steps_max=STEPS_MAX // 20)
                return
        linearizability.check(operations + repeated, _Places(), steps_max=STEPS_MAX)


def _on(key, events):
    return [each.on(key) for each in events]


def _repeated(calls, events):
    """Return a second application of each write whose id an event may have forgotten, and the waivers of those."""
    repeated, causes = [], set()
    for write, end in calls:
        for event in events if write.action.verb != "get" else ():
            is_forgotten = event.waiver in FORGET_WRITE_IDS and event.action.place == write.action.place
            if is_forgotten and event.overlaps(write.call, end):
                repeated.append(replace(write, result=UNKNOWN, end=FOREVER))
                causes.add(event.waiver)
                break
    return repeated, causes


class _Places:
    """The model of one key. A state is a set of (place, value)."""

    initial = frozenset()

    def prepare(self, operations):
        self._has_loss = any(each.action.verb in ("lose", "maybe_delete") for each in operations)
        self._disks = {each.action.place for each in operations if each.action.place.startswith(DISK)}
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
            case "get" if _may_be(value, result):
                value = result
            case "put":
                value = action.value
            case "swap" if _may_be(value, action.other):
                value = action.value
            case "incr" if value == ANY:
                value = ANY if result == UNKNOWN else result
            case "incr":
                sums = {(each or 0) + 1 for each in _candidates(value)}
                if result != UNKNOWN and result not in sums:
                    return IMPOSSIBLE
                value = _one_of(sums) if result == UNKNOWN else result
            case "copy":
                value = values.get(action.other)
                if DISK + action.other in self._disks:
                    values[DISK + action.other] = value
            case "maybe_delete":
                value = value if value == ANY else _one_of({None, *_candidates(value)})
            case "lose":
                value = ANY
            case _:
                return IMPOSSIBLE
        return frozenset((place, each) for place, each in (values | {action.place: value}).items() if each is not None)

    def is_read(self, action, result):
        return action.verb == "get" and not self._has_loss  # a read settles a value that is open

    def only_in(self, action, result):
        return IMPOSSIBLE


def _one_of(values):
    """Return the state of a key that has one of these values."""
    return frozenset(values) if len(values) > 1 else next(iter(values))


def _candidates(value):
    return value if isinstance(value, frozenset) else [value]


def _may_be(value, other):
    return value == ANY or other in _candidates(value)

"""The breadth-first search of one scope. States are numbered in the order in which it finds them."""

from tests.node.replication.membership import accepted
from tests.node.replication.membership.state import canonical, is_complete
from tests.node.replication.membership.transitions import SERVES, SERVES_OLD_DATA, first_state, transitions


class Exploration:
    def __init__(self, scope):
        self._scope = scope
        self.states = [canonical(first_state(scope))]
        self._numbers = {self.states[0]: 0}
        self._origins = [None]
        """For each state, the one from which it was first reached."""
        self._free_origins = [[]]
        """For each state, all that lead to it without a fault or an operation."""

    def findings(self):
        """Yield each kind of finding once, with its shortest trace."""
        served, found = [], {None}
        for number, state in enumerate(self.states):
            for step in transitions(self._scope, state):
                if (kind := _finding(state, step)) not in found:
                    found.add(kind)
                    yield kind, self._trace(number, step)
                if step.what in (SERVES, SERVES_OLD_DATA):
                    served.append(number)
                if step.what != SERVES_OLD_DATA:
                    self._add(number, canonical(step.after))
        can_serve = self._leading_to(served)
        for number, state in enumerate(self.states):
            if number not in can_serve and not state.needs_recovery:
                yield "STUCK", self._trace(number)
                return

    def _add(self, origin, state):
        number, before = self._numbers.setdefault(state, len(self.states)), self.states[origin]
        if number == len(self.states):
            self.states.append(state)
            self._origins.append(origin)
            self._free_origins.append([])
        if (state.faults_left, state.operations_left) == (before.faults_left, before.operations_left):
            self._free_origins[number].append(origin)

    def _leading_to(self, numbers):
        reached, due = {*numbers}, [*numbers]
        while due:
            new = {*self._free_origins[due.pop()]} - reached
            reached |= new
            due += new
        return reached

    def _trace(self, number, *steps):
        """Describe the way to a state, and further steps, with the names that the nodes had at the start."""
        while number:
            state, number = self.states[number], self._origins[number]
            candidates = transitions(self._scope, self.states[number])
            steps = next(each for each in candidates if canonical(each.after) == state), *steps
        lines, names = [], {}
        for who, what, after, _ in steps:
            shard, event = after.metadata.shard, f"{who} {what}"
            members = f"primary {shard.node}, in sync {''.join(shard.isr)} of {''.join(shard.holders)}"
            lines.append(f"  {event:32} {members}, complete: {_complete_copies(after)}".translate(names))
            if canonical(after) is not after:
                names = {ord(new): old.translate(names) for old, new in after.metadata.canonical_names.items() if old}
        return "\n".join(lines)


def _complete_copies(state):
    return "".join([node.name for node in state.nodes for _, whole in node.tablets if whole])


def _finding(state, step):
    before, after = state.metadata, step.after.metadata
    if step.what == SERVES_OLD_DATA:
        return "LOST"
    if step.after.faults_left == state.faults_left and not _complete_copies(step.after) and _complete_copies(state):
        return "DELETED"
    if step.txn and len(after.intact) < after.shard.min_isr and not accepted.excuses_thin_isr(before, step.txn, after):
        leavers = (node for node in state.nodes if node.name in before.isr - after.isr)
        return "THIN" if any(is_complete(node, before) for node in leavers) else None
    return None

"""Checks each split and merge when it is committed: the new shards keep what was known, and their copies exist."""

from shardkv.wire.spans import outside, overlap
from tests.simulation.world import scheduler

NEVER_LOWER = ["min_isr", "pinned_until", "term_min"]


def _forgets(parent, heir, loss):
    """Return whether tokens of the parent have neither kept this loss, nor got all their keys back."""
    underlay, own = parent.change.underlay, overlap((parent.start, parent.stop), (heir.start, heir.stop))
    covered = [each.tokens for each in heir.losses if each.term == loss.term]
    covered += [underlay.tokens] if underlay and underlay.keys == (b"", None) and loss.term in underlay.terms else []
    left = [*filter(None, [overlap(loss.tokens, own)])]
    for tokens in covered:
        left = [piece for span in left for piece in outside(span, tokens)]
    return bool(left)


class HeirChecks:
    def __init__(self, cluster):
        self._cluster = cluster
        cluster.observers.append(self._observe)

    def _observe(self, before, after):
        if self._cluster.was_outdated:
            return
        for heir in (shard for shard in after.shards.values() if shard.id not in before.shards):
            parents = [each for each in before.shards.changing.values() if heir.id in each.change.children]
            if parents and (problem := next(self._problems(heir, parents), None)):
                scheduler.found(f"The metadata is wrong: shard {heir.id} {problem}.")

    def _problems(self, heir, parents):
        for parent in parents:
            for loss in parent.losses:
                if _forgets(parent, heir, loss):
                    yield f"has forgotten {loss}"
            for name in NEVER_LOWER:
                if getattr(heir, name) < getattr(parent, name):
                    yield f"has a lower {name} than shard {parent.id}"
        if not self._cluster.copies.lost_nodes and len(heir.isr) > 1:
            marks = self._marks_on(heir.node, heir) & self._cluster.copies.acknowledged
            for name in heir.isr:
                if lacking := marks - self._marks_on(name, heir):
                    yield f"counts {name} as in sync, whose copy lacks {min(lacking)}"

    def _marks_on(self, name, shard):
        return {mark for number, mark in self._cluster.copies.held_by(name) if number == shard.id}

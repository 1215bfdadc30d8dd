"""Takes the changes out of old change rows that only a watch of other keys still needs (W26).

A change row has the changes of all ranges, and lives as long as the longest `keep`. So each shorter `keep` has a *pass*
that follows the chain at that age. The rows stay as links, and name the keys that they have lost as `ended`.
"""

from bisect import bisect_right
from dataclasses import dataclass, field
from math import inf

from shardkv.wire.spans import Span
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.writes.history import History
from shardkv_node.engine.writes.history_rows import (
    CHANGES,
    RecordedRanges,
    change_key,
    decode_change_row,
    encode,
    parse_change_key,
)
from shardkv_node.watch.retention_holds import RetentionHolds

UNRECORDED = 0
"""In place of a `keep`: the pass that removes the changes of ended ranges. It ends at the head."""


@dataclass(slots=True)
class ThinningPass:
    """The rows below `key` have only changes with a `keep` above `keep_ms`. The next is not older than `time_ms`."""

    keep_ms: int
    key: bytes
    time_ms: int = 0


@dataclass(slots=True)
class ThinningStep:
    """One step of a pass."""

    following: ThinningPass | None
    """None: the pass has ended."""
    rows: dict[bytes, bytes] = field(default_factory=dict)
    own_bytes: int = 0
    inherited_bytes: int = 0
    """What the new rows save. It is negative if they name more than they lose."""
    ended: list[Span] = field(default_factory=list)


class ThinningPasses:
    """The passes of one shard. They are in memory, and start from the first row in each period."""

    def __init__(self, history: History, holds: RetentionHolds) -> None:
        self._history = history
        self._holds = holds
        self._by_keep: dict[int, ThinningPass] = {}
        self._ranges = RecordedRanges()
        self._keeps: set[int] = set()
        self._has_work: dict[int, bool] = {}
        self.head_key = CHANGES
        """At the last look, so no range that is new since then has changes below it."""
        self.restart()

    def restart(self) -> None:
        """Look at all rows again."""
        self._by_keep = {keep_ms: ThinningPass(keep_ms, CHANGES) for keep_ms in (UNRECORDED, *self._by_keep)}

    def next(self, ageless_until_ms: int) -> tuple[float, ThinningPass | None]:
        """Return the pass that is due first, and when it has a row of its age."""
        self._follow_ranges()
        if len(self._keeps) < 2 and UNRECORDED not in self._by_keep:
            return inf, None
        due = [
            (max(each.time_ms + self._keep_ms(each, each.key), ageless_until_ms) if each.keep_ms else 0, each)
            for each in self._by_keep.values()
        ]
        due.sort(key=lambda pair: pair[0])
        return next((pair for pair in due if self._can_free(pair[1].keep_ms)), (inf, None))

    def _keep_ms(self, current: ThinningPass, key: bytes) -> int:
        """Return the age at which a pass thins the change row with this key."""
        return max(current.keep_ms, self._holds.keep_ms(key))

    def _follow_ranges(self) -> None:
        ranges, passes = self._history.ranges(), self._by_keep
        if ranges is not self._ranges:
            self._ranges, self._keeps, self._has_work = ranges, {entry[2] for entry in ranges.entries}, {}
            for keep_ms in self._keeps - passes.keys():
                passes[keep_ms] = ThinningPass(keep_ms, self.head_key)
            for keep_ms in passes.keys() - self._keeps - {UNRECORDED}:
                left = passes.pop(keep_ms)
                passes[UNRECORDED] = ThinningPass(UNRECORDED, min(left.key, passes.get(UNRECORDED, left).key))
        if (position := self._history.position()) is not None:
            self.head_key = change_key(*position, 0)

    def _can_free(self, keep_ms: int) -> bool:
        """Return whether some keys are kept for longer, but not all. If none is, trimming does the work."""
        if keep_ms not in self._has_work:
            bounds = self._kept_beyond(keep_ms).bounds
            self._has_work[keep_ms] = bounds not in ([], [b""])
        return self._has_work[keep_ms]

    def _kept_beyond(self, keep_ms: int) -> RecordedRanges:
        return RecordedRanges(entry for entry in self._history.ranges().entries if entry[2] > keep_ms)

    def thin(self, current: ThinningPass, now_ms: int, page: ScanPage) -> ThinningStep:
        """Return the next step of a pass. `page`: the change rows from its key on."""
        keep_ms, kept = current.keep_ms, self._kept_beyond(current.keep_ms)
        step = ThinningStep(None)
        if page.frontier is not None:
            step.following = ThinningPass(keep_ms, page.frontier)
        elif keep_ms != UNRECORDED:
            end = page.keys[-1] + b"\0" if page.keys else current.key
            step.following = ThinningPass(keep_ms, max(end, self.head_key), now_ms)
        for key, row in zip(page.keys, page.values, strict=True):
            link = decode_change_row(row)
            if keep_ms != UNRECORDED and link.time_ms + self._keep_ms(current, key) > now_ms:
                step.following = ThinningPass(keep_ms, key, link.time_ms)
                break
            if gaps := _gaps_with(kept.bounds, [change[1] for change in link.changes]):
                link.changes = [change for change in link.changes if kept.has(change[1])]
                link.ended = [*link.ended, *gaps]
                step.rows[key] = encode(link)
                step.ended += [gap for gap in gaps if gap not in step.ended]
                if parse_change_key(key)[0] == self._history.shard:
                    step.own_bytes += len(row) - len(step.rows[key])
                else:
                    step.inherited_bytes += len(row) - len(step.rows[key])
        return step

    def advance(self, current: ThinningPass, step: ThinningStep) -> None:
        """Note that a step was written, unless its pass has restarted in the meantime."""
        if self._by_keep.get(current.keep_ms) is current:
            del self._by_keep[current.keep_ms]
            if step.following is not None:
                self._by_keep[current.keep_ms] = step.following


def _gaps_with(bounds: list[bytes], keys: list[bytes]) -> list[Span]:
    """Return the spans between some ranges that have any of these keys. `bounds`: as in `RecordedRanges`."""
    gaps = sorted(at for at in {bisect_right(bounds, key) for key in keys} if not at & 1)
    return [(bounds[at - 1] if at else b"", bounds[at] if at < len(bounds) else None) for at in gaps]

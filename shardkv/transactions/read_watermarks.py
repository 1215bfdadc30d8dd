"""Tells which reads were the same at the moment that an attempt shows. They need no check (T22, T38). Pure."""

from dataclasses import dataclass, field

from shardkv.transactions.footprint import Footprint
from shardkv.wire.frames import UNKNOWN_CHANGE, WANT_UNCONFIRMED, Read, Values
from shardkv.wire.messages import Page

WATERMARKS_MAX = 4096
"""A client with more watermarks forgets them all. Each attempt copies them."""
MISSES_MAX = 3
"""After this many reads in a row with a key that was not old, confirming the next one is probably wasted."""

Applied = dict[int, tuple[int, int]]
"""By the id of a period: a generation of its shard, and a version that the shard has applied in it."""
_NO_WATERMARK = UNKNOWN_CHANGE, 0


class ReadWatermarks:
    """What the calls of one client know about the versions in its shards."""

    def __init__(self) -> None:
        self.applied: Applied = {}
        self.misses = 0


@dataclass(slots=True, eq=False)
class AttemptMoment:
    """A moment within the call, and the reads that are known to show it."""

    applied: Applied
    """Watermarks that are no later than it."""
    first_keys: int = 0
    """The number of the footprint's first keys that show this moment."""
    pages: int = 0
    """The number of pages that show this moment."""
    versions: dict[bytes, int] = field(default_factory=dict)
    """The versions of further rows that show this moment."""

    def follows(self, period: int, generation: int, last_change: int) -> bool:
        """Return whether the last change of an absent key or a range was before it."""
        known_generation, version = self.applied.get(period, _NO_WATERMARK)
        is_known = UNKNOWN_CHANGE not in (generation, last_change)
        return is_known and generation == known_generation and last_change <= version


class OldKeys:
    """The reads of one attempt that were the same at its moment. Create it before the first read.

    The moment is first the start of the attempt, then its first read if that shows one, and then its last check.
    """

    def __init__(self, watermarks: ReadWatermarks) -> None:
        if len(watermarks.applied) > WATERMARKS_MAX:
            watermarks.applied.clear()
        self._watermarks = watermarks
        self.moment = AttemptMoment(watermarks.applied.copy())
        self._requests = 0
        self._pages = 0
        self._at_last_read = self.moment.applied
        """Watermarks that are no later than the last read."""

    @property
    def are_likely(self) -> bool:
        """Whether the next read will probably find only old keys."""
        return self._watermarks.misses < MISSES_MAX

    def start_read(self) -> AttemptMoment:
        """Return the moment for a request that is about to be sent. Its answer says nothing about a later one."""
        self._requests += 1
        return self.moment

    def note_read(self, read: Read, answer: Values, moment: AttemptMoment) -> None:
        """Take the watermarks of an answer."""
        watermarks, changes = answer.marks or (), answer.changes or ()
        applied = {
            watermark[0]: (change[0], watermark[1]) for watermark, change in zip(watermarks, changes, strict=False)
        }
        self._watermarks.applied |= applied
        is_first = answer.is_moment and self._requests == 1
        if is_first:
            moment = AttemptMoment(moment.applied | applied)
        known = moment.applied
        old = {
            key: version
            for key, version, watermark, change in zip(
                read.keys, answer.versions or (), watermarks, changes, strict=False
            )
            if (
                version <= known.get(watermark[0], _NO_WATERMARK)[1]
                if version
                else moment.follows(watermark[0], *change)
            )
        }
        is_old = len(old) == len(read.keys)
        self._watermarks.misses = 0 if is_old else self._watermarks.misses + 1
        self._at_last_read = known | applied if answer.is_moment and not is_old else known
        if not read.want & WANT_UNCONFIRMED:
            moment.versions |= old
            if is_first:
                self.moment = moment

    def note_page(self, page: Page, moment: AttemptMoment) -> None:
        """Take a page from any source. Requires that no check starts before it is added to the footprint."""
        self._pages += 1
        if not page.marks:
            return
        applied = {period: (generation, version) for period, version, generation, _ in page.marks}
        self._watermarks.applied |= applied
        if page.is_moment and self._requests == 1:
            moment = self.moment = AttemptMoment(moment.applied | applied)
        if all(moment.follows(period, generation, change) for period, _, generation, change in page.marks):
            moment.versions.update(zip(page.keys, page.versions or (), strict=True))
            moment.pages += 1

    def moment_of_check(self, footprint: Footprint, *, omits: bool) -> AttemptMoment:
        """Return the moment of a check that is about to be sent. One that `omits` the last read has its moment."""
        applied = self._at_last_read if omits else self._watermarks.applied.copy()
        return AttemptMoment(applied, len(footprint.versions), self._pages)

    def cover(self, footprint: Footprint) -> bool:
        """Return whether all reads of an attempt show its moment."""
        moment = self.moment
        if moment.pages < self._pages:
            return False
        if not footprint.reads_after(moment.first_keys).items() <= moment.versions.items():
            return False
        moment.first_keys = len(footprint.versions)
        return True

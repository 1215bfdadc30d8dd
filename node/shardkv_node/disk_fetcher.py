"""`DiskFetcher`: brings pieces of files into the page cache, and reports on the event loop when they are there.

The kernel does the work: pieces are announced together, so the disk reads all of them in parallel. A thread is needed
only to learn when that has ended, and waking one costs more than a get. So one thread waits for the piece that was
announced last, and the event loop then checks the others, which are usually there too. Single pieces on a fast disk
need no thread at all: they arrive within a few turns of the loop.

Only about IN_FLIGHT_MAX reads are under way. The other fetches wait here in order, where they can be cancelled.

Invariants: the threads touch nothing but their piece. Each wait ends one piece, so a fetch ends even if the page cache
keeps nothing.
"""

import asyncio
import sys
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from time import monotonic

from shardkv.metrics import DISK_STAGE
from shardkv.transport.loop import tick_of
from shardkv.transport.serving.admission.stages import Stage
from shardkv_node.engine.log.syncer import SWITCH_INTERVAL_S
from shardkv_node.engine.rows.source import MissingPiece
from shardkv_node.engine.tables.open_files import AHEAD_PER_MISS, IN_FLIGHT_MAX, OpenFiles

THREADS_MAX = 32
"""The most threads for reads. They start when they are needed."""
READ_BYTES = 256 * 1024
"""The system splits a larger piece into several reads."""
SHARE = IN_FLIGHT_MAX // 4
"""A large fetch waits for this many free slots, so that its reads overlap. No piece takes more: others can pass."""
QUEUED_MAX = 4 * IN_FLIGHT_MAX
"""With this many fetches in the queue, further requests that need the disk stay in the waiting room."""
POLL_S = 0.0003
"""How long the loop checks for single pieces in each of its turns, before a thread waits. That costs about as much as
the thread, and is enough for a local SSD."""
UNPOLLED_WAITS = 16
"""After such a time has passed in vain, this many waits go to a thread at once. So a slow disk wastes little."""
SHARED_THREAD_S = 0.01
"""The single pieces of one tick share a thread. If its piece takes longer than this, each gets its own."""


@dataclass(slots=True)
class _Fetch:
    unstarted: list[MissingPiece]
    done: asyncio.Future[None]
    missing: list[MissingPiece] = field(default_factory=list)
    """The pieces that are under way."""
    reads: int = 0
    """The slots that it holds until they have all arrived, even if it is cancelled."""


class DiskFetcher:
    """The fetches of one node."""

    def __init__(self, files: OpenFiles) -> None:
        self._files = files
        self._free_slots = IN_FLIGHT_MAX
        self._queue: OrderedDict[asyncio.Future[None], _Fetch] = OrderedDict()
        self.stage = Stage(DISK_STAGE, QUEUED_MAX, self._queue.__len__)
        self.pieces = 0
        """Number of pieces so far."""
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._threads = ThreadPoolExecutor(THREADS_MAX, "reads")
        self._singles: list[_Fetch] = []
        """The single fetches of this tick."""
        self._unpolled_waits = 0

    @property
    def is_busy(self) -> bool:
        """Whether at least half of the reads that it allows are in flight."""
        return self._free_slots <= IN_FLIGHT_MAX // 2

    def fetch(self, pieces: Sequence[MissingPiece], *, is_counted: bool = True) -> asyncio.Future[None]:
        """Start to read these pieces. The future raises StorageError if one of them cannot be read.

        `is_counted`: false if no call waits for them, so that they do not count as load.
        """
        if not self.pieces:  # otherwise a thread can wait 5 ms for a busy event loop, before and after its read
            sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_INTERVAL_S))
        self.pieces += len(pieces) * is_counted
        fetch = _Fetch([*pieces], self._loop.create_future())
        if not pieces:  # a pause: let the event loop turn
            self._loop.call_soon(self._unfinished, [fetch])
            return fetch.done
        self._queue[fetch.done] = fetch
        self._start_queued()
        if fetch.unstarted:
            fetch.done.add_done_callback(lambda done: self._queue.pop(done, None))
        return fetch.done

    def _start_queued(self) -> None:
        while self._queue:
            fetch = next(iter(self._queue.values()))
            if self._free_slots < min(len(fetch.unstarted), SHARE):
                break
            del self._queue[fetch.done]
            self._start(fetch)
        self._files.free_slots = 0 if self._queue else max(0, self._free_slots)
        self._files.ahead_credit = max(self._files.ahead_credit, AHEAD_PER_MISS)
        self.stage.note_room()

    def _start(self, fetch: _Fetch) -> None:
        """Announce as many of its pieces as there are slots for."""
        for piece in fetch.unstarted:
            piece.announce()
            fetch.missing.append(piece)
            fetch.reads += min(1 + piece.size // READ_BYTES, SHARE)
            if fetch.reads >= self._free_slots:
                break
        self._free_slots -= fetch.reads
        del fetch.unstarted[: len(fetch.missing)]
        if len(fetch.missing) > 1:
            self._wait([fetch])
            return
        self._singles.append(fetch)
        if len(self._singles) == 1:
            self._tick.defer(self._wait_for_singles)

    def _wait_for_singles(self) -> None:
        singles, self._singles = self._singles, []
        if self._unpolled_waits:
            self._unpolled_waits -= 1
            self._wait(singles)
        else:
            self._loop.call_soon(self._poll, singles, monotonic() + POLL_S)

    def _poll(self, group: list[_Fetch], until: float) -> None:
        is_last = monotonic() >= until
        if not (group := self._unfinished(group)):
            return
        if is_last:
            self._unpolled_waits = UNPOLLED_WAITS
            self._wait(group)
        else:
            self._loop.call_soon(self._poll, group, until)

    def _wait(self, group: list[_Fetch]) -> None:
        """Let a thread wait for the last piece of these fetches."""
        loaded = self._loop.run_in_executor(self._threads, group[-1].missing.pop().load)
        timer = self._loop.call_later(SHARED_THREAD_S, self._separate, group) if len(group) > 1 else None
        loaded.add_done_callback(partial(self._on_loaded, group, timer))

    def _separate(self, group: list[_Fetch]) -> None:
        others, group[:-1] = group[:-1], []
        for fetch in self._unfinished(others):
            self._wait([fetch])

    def _on_loaded(self, group: list[_Fetch], timer: asyncio.TimerHandle | None, loaded: asyncio.Future[None]) -> None:
        if timer is not None:
            timer.cancel()
        done = group[-1].done
        if (error := loaded.exception()) is not None and not done.done():
            done.set_exception(error)
            done.exception()  # marks it as retrieved: its call may have ended
        if unfinished := self._unfinished(group):
            self._wait(unfinished)

    def _unfinished(self, group: list[_Fetch]) -> list[_Fetch]:
        """Return the fetches that still have pieces under way. The others end, or continue with their next pieces."""
        unfinished = []
        for fetch in group:
            fetch.missing = [piece for piece in fetch.missing if not piece.is_loaded()]
            if fetch.missing:
                unfinished.append(fetch)
                continue
            self._free_slots += fetch.reads
            fetch.reads = 0
            if fetch.done.done():
                continue
            if fetch.unstarted:
                self._queue[fetch.done] = fetch
                self._queue.move_to_end(fetch.done, last=False)
            else:
                fetch.done.set_result(None)
        self._start_queued()
        return unfinished

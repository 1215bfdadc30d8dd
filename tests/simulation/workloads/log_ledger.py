"""`LogLedger`: a caller that has a log to itself, and knows its entries and what each of its readers has missed."""

from itertools import count

from shardkv import EntriesTrimmed
from shardkv.logs.format import LogKeys
from tests.simulation.workloads.queue_rounds import result_of, unwrapped
from tests.simulation.workloads.solo import Solo, equal, refused
from tests.simulation.world.scheduler import rng


class LogLedger(Solo):
    calls_max = 50

    def __init__(self, story):
        super().__init__(story)
        self._numbers = count()

    def calls(self):
        return [self._append, self._read] * 3 + [self._start_at_the_end, self._trim, self._drop, self.check_everything]

    def start_over(self):
        self._log = unwrapped(self.db).log(f"solo {next(self._numbers)}")
        self._entries, self._trimmed = [], 0
        self._readers = []
        """Each is a position, and the number of entries up to it."""

    async def _append(self):
        value = b"%d" % next(self._numbers)
        self._entries.append((await result_of(self._log.append(value)), value))

    async def _start_at_the_end(self):
        self._readers.append((await result_of(self._log.last()), len(self._entries)))

    async def _read(self):
        after, passed = rng.choice([(None, self._trimmed), *self._readers[-4:]])
        limit = rng.choice([None, 1])
        with refused(EntriesTrimmed, "A read that would skip entries", is_due=passed < self._trimmed):
            entries = await result_of(self._log.read(after=after, limit=limit))
            equal([(each.position, each.value) for each in entries], self._entries[passed:][:limit], "A read")
            self._readers.append((entries.position, passed + len(entries)))

    async def _trim(self):
        if self._readers:
            position, passed = rng.choice(self._readers)
            await result_of(self._log.trim(position))
            self._trimmed = max(self._trimmed, passed)

    async def _drop(self):
        await result_of(self._log.drop())
        equal(await self.db.count(prefix=LogKeys(self._log.name).root), 0, "The number of keys of a dropped log")
        old, self._entries, self._trimmed, self._readers = self._entries, [], 0, []
        await self._append()
        for position, _ in old[-2:]:
            with refused(EntriesTrimmed, "A read of a dropped log"):
                await result_of(self._log.read(after=position))

    async def check_everything(self):
        entries = await result_of(self._log.read())
        equal([(each.position, each.value) for each in entries], self._entries[self._trimmed :], "The log")
        equal(await result_of(self._log.last()), entries.position, "The end of the log")

"""`DeepLedger`: a ledger with enough writes for several levels of tables, whose rows shadow each other."""

from dataclasses import replace

from tests.simulation.workloads.ledger import Ledger, since
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

KEYS = 700


def with_small_tables(shape):
    small = {"l0_compaction_trigger": 2, "table_bytes_max": rng.choice([4000, 12_000]), "block_bytes": 600}
    small["compaction_bytes_max"] = rng.choice([16_000, 128 << 20])
    return replace(shape, memtable_bytes=16 << 10, engine=shape.engine | small)


class DeepLedger(Ledger):
    def _calls(self):
        writes = [self._write_a_stretch] * 5 + [self._delete_a_stretch] * 2 + [self._delete_range, self._expire]
        return [*writes, *[self._read] * 6, self._read_a_stretch]

    def _stretch(self):
        """Return many neighbors, or keys from all over."""
        number = rng.choice([30, 100])
        return rng.sample(self.keys.all, number) if rng.random() < 0.5 else self.keys.some(number)

    async def _write_a_stretch(self):
        keys, ttl = self._stretch(), self.keys.ttl()
        values = {key: self.keys.value(key)[:60] for key in keys}
        with self._writing(keys, is_atomic=False) as started_at:
            await self._db.put_many(values, ttl=ttl)
        for key, value in values.items():
            self.keys.rows.put(key, value, since(started_at), ttl=ttl)

    async def _delete_a_stretch(self):
        await self._delete_many(self._stretch())

    async def _read_a_stretch(self):
        await self._reader().get_many(self._stretch())
        self._note_depth()

    def _note_depth(self):
        processes = [each.process for each in self._story.cluster.machines.values() if each.runs and each.process]
        for tablet in (tablet for each in processes for tablet in each._store.catalog.tablets.values()):
            if len(tablet.sorted_levels) >= 3:
                scheduler.reached("three levels below level 0")

"""`BulkLoader`: replaces its keyspace by bulk loads, whose tasks run twice, out of order, or are interrupted.

After a load, the keyspace has exactly its rows. After one that was refused, it has exactly the earlier ones.
"""

import json
import shutil
import time
from itertools import count

from shardkv import errors
from shardkv.importing.storing import store_columns
from shardkv_node.bulk import bulk_load
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import OperatingSolo, equal, refused
from tests.simulation.world.cluster import SPARE
from tests.simulation.world.scheduler import rng

FOLDER = SPARE / "loads"
KEYS = [f"{letter}{number}" for letter in ("0", "m", "{tag}") for number in range(8)]


class BulkLoader(OperatingSolo):
    keyspace = "loaded"
    calls_max = 6

    def __init__(self, story):
        super().__init__(story)
        self._rows, self._versions, self._numbers = {}, set(), count()

    def calls(self):
        return [self._replace, self._replace_after_an_interruption, self._fail, self._import_with_an_expiry]

    def _new_input(self):
        """Write files that share some keys. Return the rows that they should leave."""
        shutil.rmtree(FOLDER, ignore_errors=True)
        (FOLDER / "in").mkdir(parents=True)
        rows = {}
        for name in "abc":
            own = {key: f"{next(self._numbers)}" + "x" * rng.choice([0, 300]) for key in rng.sample(KEYS, 9)}
            (FOLDER / "in" / name).write_text(json.dumps([{"key": key, "value": own[key]} for key in own]))
            rows |= {key.encode(): value.encode() for key, value in own.items()}
        self._options = {
            "partition": rng.choice([None, "hash", "range"]),
            "shards": rng.choice([1, 2, 3]),
            "ttl": rng.choice([None, 9000]),
            "memory_bytes": rng.choice([2000, 1 << 20]),
        }
        return rows

    def _load(self, **changed):
        options = {"replace": True, "last_wins": True, "map": _disorderly} | self._options | changed
        return bulk_load(self.admin, FOLDER / "in", self.keyspace, build_dir=FOLDER, **options)

    def _replace(self):
        self._check_load(self._new_input(), self._load())

    def _replace_after_an_interruption(self):
        rows = self._new_input()
        phase = rng.choice(["reading", "dividing", "sorting", "copying", "replicating", "replicating"])
        stop = rng.choice([errors.LaunchError, KeyboardInterrupt])  # only the second keeps the uploads

        def interrupt(progress):
            if progress.phase == phase and (progress.done or phase in ("copying", "replicating")):
                raise stop("The load is interrupted.")

        try:
            loaded = self._load(on_progress=interrupt)
            equal(phase, "replicating", "The phase that a load has skipped")
        except stop:
            self.check_everything()
            loaded = self._load(resume=True)
        self._check_load(rows, loaded)

    def _check_load(self, rows, loaded):
        self._rows = rows
        equal(loaded.imported - loaded.repeated, len(rows), "The number of loaded keys")
        self.check_everything()
        key, deleted = rng.sample(sorted(rows), 2)
        equal(self.db.ttl(key) <= 9001, bool(self._options["ttl"]), "Whether a loaded key expires")
        version = self.db.get(key, with_version=True)[1]
        require(version not in self._versions, f"Two loads have the version {version}.")
        self._versions.add(version)
        require(self.db.put(key, b"written", if_version=version) > version, "A write is older than its load.")
        self.db.delete(deleted)
        rows[key] = b"written"
        del rows[deleted]

    def _import_with_an_expiry(self):
        """Write as an import of Parquet does. The time is far beyond any difference between the clocks."""
        key = rng.choice(KEYS).encode()
        store_columns(self.db, [key], [b"imported"], [int(time.time() + 10**7) * 1000], _stop_retries, exact=True)
        self._rows[key] = b"imported"
        equal(round(self.db.ttl(key), -6), 10**7, "The TTL of an imported key")

    def _fail(self):
        self._new_input()
        option = rng.choice(["last_wins", "replace"]) if self._rows else "last_wins"
        with refused(errors.InvalidArgument, f"A load without {option}"):
            self._load(**{option: False})
        self.check_everything()

    def check_everything(self):
        equal(dict(self.db.scan()), self._rows, "The loaded keyspace")
        found = self.db.get_many([key.encode() for key in KEYS])
        equal({key: value for key, value in found.items() if value}, self._rows, "A get of all loaded keys")

    def clean_up(self):
        """Follow the advice of a load that has failed."""
        for keyspace in list(self.cluster.topology.keyspace_documents.values()):
            restoring = keyspace.restoring
            if restoring and (restoring.target, restoring.phase) == (self.keyspace, "loading") and not keyspace.dropped:
                self.story.admin.drop_keyspace(keyspace.name)


def _stop_retries(warning):
    """The write that has failed may still arrive, which the model cannot follow."""
    raise errors.OutcomeUnknown(warning)


def _disorderly(task, items):
    for item in rng.sample(items, len(items)):
        yield [task(item) for _ in range(rng.choice([1, 2]))][-1]

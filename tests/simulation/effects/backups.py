"""`Backups`: what a backup or a moment contains, and what each kind of restore changes and keeps."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

from shardkv import errors
from shardkv.backup import Differences, list_backups, list_periods
from shardkv_node.bulk import bulk_load
from tests.simulation.effects import upkeep
from tests.simulation.effects.audit import LONG_TTLS_S, ROOMY_BYTES, SHORT_TTL_S, Audit
from tests.simulation.effects.calls import WRITES
from tests.simulation.workloads.ledger import TIMEOUT_S, since
from tests.simulation.workloads.rows import Rows, require
from tests.simulation.workloads.solo import equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import SPARE
from tests.simulation.world.scheduler import rng

PATH = SPARE / "audited"
LOAD_FOLDER = SPARE / "audited-load"
CACHE, COPY, EVICTING = "audited-cache", "audited-copy", "audited-evicting"
REMOVED_USER, CHANGED_USER = "removed", "changed"


class Backups(Audit):
    keyspace = "4"

    def run(self):
        self._when_full = rng.choice(["evict", "evict", "refuse"])
        self.create_keyspace(may_replicate=rng.random() < 0.3, max_bytes=ROOMY_BYTES, when_full=self._when_full)
        self.admin.create_keyspace(CACHE, shards=1, replicas=1, max_bytes=ROOMY_BYTES, cache=True)
        self.admin.create_keyspace(EVICTING, shards=1, replicas=1, max_bytes=ROOMY_BYTES, when_full="evict")
        for name in REMOVED_USER, CHANGED_USER:
            self.admin.add_user(name)
            self.admin.grant(name, "read", keyspace=self.keyspace, prefix=b"a")
        self.admin.change_settings(jobs_kept=77)
        writes = self.prepare(rng.sample([*WRITES], len(WRITES) // 2))
        self._bystanders = [self.new_key(b"m", "bystander") for _ in range(6)]
        self.put({key: self.new_value() for key in self._bystanders}, dict.fromkeys(self._bystanders[::2], 6000))
        if rng.random() < 0.6:
            upkeep.flush(self)
        if self.turn % 2:
            self._follow()
        self.write(writes, ttls=[SHORT_TTL_S, *LONG_TTLS_S])
        self.compare("Before a backup")
        self._source = self._follow() if self.turn % 2 else self._back_up()
        self._saved = self.rows.copy()
        self._change_rows()
        self._restore_a_copy()
        self._put_back()
        self._replace()
        self._load()

    def _back_up(self):
        with refused(errors.InvalidArgument, "A backup of a cache"):
            self.admin.create_backup(PATH, keyspaces=[CACHE])
        documents = self.cluster.topology.keyspace_documents
        # An interrupted restore may have left a scratch keyspace.
        names = {name for name in self.cluster.topology.keyspaces if "scratch" not in documents[name].restored_from}
        caches, backups = {name for name in names if documents[name].is_left_out}, []
        for chosen in None, [self.keyspace]:
            with self.slow_replica():
                backups.append(self.admin.create_backup(PATH, keyspaces=chosen))
            saved = chosen or sorted(names - caches)
            expected = saved, sorted(names - caches - {*saved}), sorted({CACHE, *caches})
            for each in backups[-1], list_backups(PATH)[-1]:
                equal((each.keyspaces, each.omitted, each.caches), expected, "What a backup has, omits and leaves out")
            equal(self.admin.status().last_backup.id, backups[0].id, "The last backup of all keyspaces")
        return {"id": rng.choice(backups).id}

    def _follow(self):
        """Store a moment. The second run continues, so the writes between the two are stored as changes."""
        reports, end = [], scheduler.peek() + 4 * TIMEOUT_S
        stop = SimpleNamespace(is_set=lambda: any(each.stored_ms for each in reports) or scheduler.peek() > end)
        self.admin.follow_backup(PATH, every=0.2, stop=stop, on_progress=reports.append)
        require(any(each.stored_ms for each in reports), f"`follow` stores no moment: {reports[-1:]}")
        followed = {name for period in list_periods(PATH) for name in period.keyspaces}
        equal(followed & {self.keyspace, EVICTING, CACHE}, {self.keyspace, EVICTING}, "What `follow` stores")
        return {"at": "latest"}

    def _change_rows(self):
        """Three keys differ only in their expiry, and one only in its value. One is deleted, and two are new."""
        persisted, expiring, extended, rewritten, deleted, _ = self._bystanders
        values = {key: self.rows.rows[key].value for key in (persisted, expiring, extended)}
        values |= {key: self.new_value() for key in (rewritten, self.new_key(b"m"), self.new_key(b"n"))}
        self.put(values, {expiring: 3000, extended: 6030})
        self.db.delete(deleted)
        self.rows.delete(deleted)

    def _restore(self, **options):
        return self.admin.restore_backup(PATH, keyspace=self.keyspace, **self._source, **options)

    def _saved_rows(self):
        rows = self._saved.copy()
        for key in self.keys:
            rows.forget_version(key)
        return rows

    def _restore_a_copy(self):
        """It has the shards of the original, but gets its limit only as advice (Z4)."""
        source = {} if "at" in self._source else self._source  # by default, a copy gets the newest state
        restored = self.admin.restore_backup(PATH, keyspace=self.keyspace, as_name=COPY, replicas=1, **source)
        advice = " ".join(each.text for each in restored.remedies)
        require(f"--max-size {ROOMY_BYTES} --when-full {self._when_full}" in advice, f"A restore advises {advice!r}.")
        with self.connect(COPY) as db:
            self.compare("In a restored copy", db, self._saved_rows())
        copy, original = self.listed(COPY), self.listed()
        found = copy.partition, copy.shards, copy.replicas, copy.max_bytes
        equal(found, (original.partition, original.shards, 1, None), "The shape of a restored copy")

    def _put_back(self):
        dry_run, started_at = rng.random() < 0.2, scheduler.peek()
        [restored] = self._restore(prefix=b"m", dry_run=dry_run).keyspaces
        late_s = scheduler.peek() - started_at
        keys = [key for key in self.keys if key.startswith(b"m")]
        low, high = self._saved.count_bounds(keys, (started_at, scheduler.peek()))
        if low == high:
            expected = Differences(added=1, changed=4, deleted=1, unchanged=low - 5)
            equal(restored.differences, expected, "What a restore of a prefix reports")
        for key in () if dry_run else keys:
            self.rows.delete(key)
            if row := self._saved.rows.get(key):  # an ordinary write starts the rest of the TTL a bit later
                self.rows.rows[key] = replace(row, expiry=(row.expiry[0], row.expiry[1] + late_s))
                self.rows.forget_version(key)
                if row.expiry[0] < scheduler.peek():  # it may have been left out
                    latest = max(scheduler.peek(), row.expiry[1] + late_s)
                    self.rows.rows[key] = replace(row, version=0, expiry=(-math.inf, latest))
        self.compare("After a restore of a prefix")

    def _replace(self):
        """The keyspace keeps its current limit. Users and settings return only on request, and replace no user."""
        admin, users, settings = self.admin, self.turn % 3 != 1, self.turn % 3 != 2
        is_cache = rng.random() < 0.5
        admin.set_size(self.keyspace, 2 * ROOMY_BYTES, cache=is_cache)
        admin.grant(CHANGED_USER, "monitor")
        expected = {name: user for name, user in self.cluster.topology.users.items() if users or name != REMOVED_USER}
        admin.remove_user(REMOVED_USER)
        admin.change_settings(jobs_kept=88)
        with refused(errors.InvalidArgument, "A restore into a keyspace with keys"):
            self._restore()
        last_version = self.db.put(self._bystanders[0], "replaced")
        self._restore(replace=True, users=users, settings=settings)
        equal(dict(self.cluster.topology.users.items()), expected, "The list of users after a restore")
        equal(admin.settings().jobs_kept, 77 if settings else 88, "A setting after a restore")
        listed = self.listed()
        found = listed.max_bytes, listed.cache, listed.replicas
        equal(found, (2 * ROOMY_BYTES, is_cache, self.replicas), "The shape of a replaced keyspace")
        self.rows = self._saved_rows()
        self.compare("After a restore")
        self.compare_size("After a restore")
        require(self.db.put(self._bystanders[0], "") > last_version, "A version has gone back in a restore.")

    def _load(self):
        """A bulk load replaces the keyspace too. Its rows expire, and count towards the limit."""
        keys, ttl, started_at = rng.sample(self.keys, 5), rng.choice(LONG_TTLS_S), scheduler.peek()
        LOAD_FOLDER.mkdir()
        source = LOAD_FOLDER / "rows.json"
        source.write_text(json.dumps([{"key": key.decode(), "value": "loaded"} for key in keys]))
        bulk_load(self.admin, source, self.keyspace, build_dir=LOAD_FOLDER, replace=True, shards=1, ttl=ttl, map=map)
        self.rows = Rows()
        for key in keys:
            self.rows.put(key, b"loaded", since(started_at), ttl=ttl)
        self.compare("After a bulk load")
        self.compare_size("After a bulk load")

"""`Archive`: the only writer of a keyspace, who also backs it up, follows it, prunes and restores.

It knows the rows at every time. So it knows the content of each backup and moment, the differences that a restore
reports, and which backups `prune` must keep.
"""

import time
from contextlib import contextmanager
from itertools import count
from math import inf
from types import SimpleNamespace

from shardkv import Client, WriteBatch, errors
from shardkv.backup import Differences, list_backups, list_periods, prune_backups, verify_backups
from shardkv.backup.background import BackgroundCall
from shardkv.backup.location.format import ENCRYPTED
from shardkv.backup.location.key_file import create_key_file, with_key
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.times import format_time
from shardkv_node.watch import history_manager
from tests.simulation.checks.history import LOSSES
from tests.simulation.workloads.ledger import TIMEOUT_S, since
from tests.simulation.workloads.rows import PRECISION_S, Rows, require
from tests.simulation.workloads.solo import OperatingSolo, equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE
from tests.simulation.world.location import Location
from tests.simulation.world.scheduler import note, rng

PATH, KEY_FILE = SPARE / "archive", SPARE / "key"
COPY = "archive-copy"
KEYS = [b"%c%b" % (letter, ending) for letter in b"0am" for ending in (b"", b"1", b"2", b"3", b"4", b"\xff")]
TTLS_S = [None] * 4 + [0.3, 1000, 9000]
SECRET = b"not for strangers"
FREED_BYTES = 8000
"""Less than a few rounds of writes."""


def _blames_metadata(error):
    texts = "The metadata store is outdated", "which this restore was filling, was dropped"
    return isinstance(error, errors.InvalidArgument) and any(text in error.message for text in texts)


class Archive(OperatingSolo):
    keyspace = "archived"
    calls_max = 10

    def __init__(self, story, *, is_encrypted, has_failing_uploads, has_ttls):
        super().__init__(story)
        history_manager.FIRST_MINUTE_MS = history_manager.RETURN_MS = 0  # so that only holds keep the history
        self._location = Location(PATH)
        self._ttls_s = TTLS_S if has_ttls else [None]
        self._failure_chance = 0.06 * has_failing_uploads
        self._key = {"key_file": KEY_FILE} if is_encrypted else {}
        if is_encrypted:
            create_key_file(KEY_FILE)
        self._rows, self._numbers = Rows(), count()
        self._states = [((0, 0), Rows())]
        """The span of each change, and the rows after it."""
        self._own_backups, self._is_certain = set(), True
        """The ids of the backups that `follow` did not take. After a failed one, there may be more."""
        self._completed_ms = {}
        self._follow, self._is_following, self._moments = None, False, []
        self._followed = rng.choice([None, [self.keyspace], [self.keyspace]])
        self._followed_since, self._may_start_over = inf, False
        self._calls_made = 0

    def calls(self):
        restores = [
            self._restore_a_copy,
            self._restore_the_latest,
            self._restore_a_moment,
            self._put_back,
            self._put_back,
        ]
        upkeep = [self._back_up, self._prune, self._prune, self._prune_during_a_restore, self._damage]
        return [*restores, *upkeep, self._restart_follow]

    async def run(self, length_s):
        await super().run(length_s)
        self._is_following = False

    async def attempt(self, call):
        """Each call has new writes to deal with."""
        first = [self._back_up, self._restart_follow, *[self._fail_an_upload_of_follow] * bool(self._failure_chance)]
        steps = first * (not self._calls_made) + [call]
        self._calls_made += 1
        for step in steps:
            for each in self._write, step:
                if self.is_known:
                    await super().attempt(each)
            self._location.chance = self._failure_chance

    def excuses(self):
        """Metadata that was put back refuses commands, and lacks the keyspace that a restore was filling."""
        return super().excuses() | {"is_explained": lambda error: self.cluster.was_outdated and _blames_metadata(error)}

    def on_mismatch(self, finding, keys):
        """A loss excuses its keys. The model no longer knows the rows then, so the workload ends."""
        self.is_known = False
        if keys:
            self.cluster.history.suspect(finding, since=scheduler.START_S, keys=keys, keyspace=self.keyspace)
        else:
            scheduler.found(finding)

    # The rows

    def _write(self):
        for _ in range(rng.choice([1, 2])):
            keys, ttl = rng.sample(KEYS, 5), rng.choice(self._ttls_s)
            started_at, batch = scheduler.peek(), WriteBatch()
            values = [SECRET + b"%d" % next(self._numbers) + rng.randbytes(rng.choice([0, 1500])) for _ in keys[1:]]
            batch.put_many(keys[1:], values, ttl=ttl)
            batch.delete(keys[0])
            self.db.write(batch, atomic=False)
            self._rows.delete(keys[0])
            for key, value in zip(keys[1:], values, strict=True):
                self._rows.put(key, value, since(started_at), ttl=ttl)
            self._states.append((since(started_at), self._rows.copy()))

    def _rows_at(self, ms):
        """A key that was being written at that time may have any state."""
        at = ms / 1000 - scheduler.WALL_START_S
        before = [rows for (_, end), rows in self._states if end < at - PRECISION_S][-1].copy()
        for (start, end), rows in self._states:
            if start - PRECISION_S <= at <= end + PRECISION_S:
                before.unknown |= {key for key in KEYS if rows.rows.get(key) != before.rows.get(key)} | rows.unknown
        return before

    def _expect_rows(self, keyspace, rows):
        with Client(ROUTERS, keyspace=keyspace, timeout=TIMEOUT_S) as db:
            wait_usable(db, TIMEOUT_S)
            started_at = scheduler.peek()
            found = {key: {"value": value, "ttl": ttl} for key, value, ttl in db.scan(with_ttl=True)}
        equal(sorted(found.keys() - {*KEYS}), [], "The list of strange keys")
        for key in KEYS:
            rows.saw(key, since(started_at), **found.get(key, {"value": None}))

    # Backups

    @contextmanager
    def _uploading(self):
        """Allow the errors that a failed upload, or a backup of `follow`, explains."""
        failures = self._location.failures
        try:
            yield
        except errors.StorageError as error:
            is_locked = isinstance(error, errors.StoreLocked) and self._follow is not None
            if not is_locked and self._location.failures == failures:
                raise
            self._is_certain &= is_locked

    def _backups(self):
        return [each for each in list_backups(PATH, **self._key) if each.state == "complete"]

    def _back_up(self):
        options = {"keyspaces": rng.choice([None, [self.keyspace]]), "full": rng.random() < 0.2}
        started_ms = 1000 * time.time()
        with self._uploading():
            try:
                backup = self.admin.create_backup(PATH, **options, **self._key)
            except errors.ShardKVError:  # its last upload may have arrived, or it has only failed for a cache
                self._completed_ms |= {
                    each.id: 1000 * time.time() for each in self._backups() if each.taken_ms > started_ms
                }
                raise
            self._own_backups.add(backup.id)
            self._completed_ms[backup.id] = 1000 * time.time()
            listed = [each.taken_ms for each in self._backups() if each.id == backup.id]
            equal(listed, [backup.taken_ms], "The listed time of a new backup")
            # After a fault, it may also have copied files of a snapshot that it had to give up.
            require(not options["full"] or backup.copied_bytes >= backup.bytes, f"A full backup shares files: {backup}")

    def _must_keep(self, backups, keep):
        """Return the ids that remain, by the rules in the docstring of `prune_backups`."""
        kept = []
        for place, backup in enumerate(backups):
            newer = [each for each in backups[place + 1 :] if each.id in self._own_backups]
            rank = sum(not each.omitted for each in newer)
            if backup.omitted or backup.id not in self._own_backups:
                partial = [each.keyspaces for each in newer if each.omitted]
                rank += min(sum(name in names for names in partial) for name in backup.keyspaces)
            kept += [backup.id] * (rank < keep)
        return kept

    def _prune(self):
        self._back_up()
        keep, dry_run, before, moments = rng.choice([1, 2]), rng.random() < 0.2, self._backups(), self._listed_moments()
        with self._uploading():
            pruned = prune_backups(PATH, keep=keep, dry_run=dry_run, **self._key)
            ids = [each.id for each in before]
            if self._is_certain and {*pruned.kept} <= {*ids}:  # or `follow` has just taken one
                equal(pruned.kept, self._must_keep(before, keep), f"What a prune to {keep} keeps of {before}")
            left = [each.id for each in self._backups() if each.id in ids]
            equal(left, [id for id in ids if dry_run or id in pruned.kept], "The list of backups after a prune")
        # A moment builds on a backup that was complete when `follow` began with it, which is just before its time.
        # A backup that the operator took before the first moment may be older than all recorded changes.
        first_ms = min(self._moments, default=inf)
        bases = [each for each in self._own() if each.id not in self._completed_ms or each.taken_ms >= first_ms]
        oldest_ms = min((self._completed_ms.get(each.id, each.taken_ms) for each in bases), default=inf)
        lost = {*[ms for ms in moments if ms > oldest_ms][1:]} - {*self._listed_moments()}
        require(not lost or self._may_start_over, f"A prune has deleted the moments {lost} after {oldest_ms}.")
        self._verify()

    def _prune_during_a_restore(self):
        """It spares the backup that is being read, with all its files."""

        def prune(plan):
            with self._uploading():
                pruned = prune_backups(PATH, keep=1, **self._key)
                require(backup.id in pruned.kept, f"A prune does not spare {backup.id} for its reader: {pruned}")

        backup = self._any_backup()
        self._back_up()
        self._check_copy(id=backup.id, on_plan=prune)
        self._verify()

    def _verify(self):
        verified = verify_backups(PATH, quick=rng.random() < 0.3, **self._key)
        require(verified.ok, f"An intact location has problems: {verified}")

    def _damage(self):
        """`verify` notices one wrong byte, and no restore uses it. Then the byte is put right."""
        self._stop_follow()
        backup = rng.choice(self._backups())
        paths = sorted(path for top in ("backups", "tables", "changes") for path in (PATH / top).rglob("*"))
        paths = sorted({*paths} - self._unused_copies())
        path = rng.choice([path for path in paths if path.is_file() and path.stat().st_size > 500])
        intact, self._location.chance = path.read_bytes(), 0
        known = {*PATH.rglob("*")}
        require(not self._key or SECRET not in intact, f"{path} is not encrypted.")
        place = rng.randrange(len(intact))
        path.write_bytes(intact[:place] + bytes([intact[place] ^ 4]) + intact[place + 1 :])
        verified = verify_backups(PATH, **self._key)
        if self._is_certain and not self._location.failures:  # a failed upload may leave files that nothing uses
            require(not verified.ok, f"The damage of {path} is not noticed.")
        path.write_bytes(intact)
        for mark in {*PATH.rglob("*")} - known:
            if mark.is_file():
                mark.unlink()
        note(f"DAMAGED {path}, beside {backup.id}")

    def _unused_copies(self):
        """A backup that has lost its node tries again, and leaves the first copies to the next prune."""
        manifests = Repository(open_objects(with_key(PATH, self._key.get("key_file")))).readable_manifests()
        used = {PATH / (name + ENCRYPTED * bool(self._key)) for each in manifests.values() for name in each.files}
        tables = {path for path in (PATH / "tables").rglob("*") if path.is_file()}
        require(used & tables or not any("tables" in path.parts for path in used), "The tables of backups are missing.")
        dumps = {path for id in manifests for path in (PATH / "backups" / id).glob("*.dump*")}
        return (tables | dumps) - used

    # Following

    def _restart_follow(self):
        self._stop_follow()
        self._write()
        self._is_following, self._followed_since = True, min(self._followed_since, scheduler.peek())
        stop = SimpleNamespace(is_set=lambda: not self._is_following)
        options = {"every": 0.3, "keyspaces": self._followed, "stop": stop, "on_progress": self._on_progress}

        def follow():
            with self._uploading():
                self.admin.follow_backup(PATH, **options, **self._key)

        self._follow = BackgroundCall(follow)

    def _fail_an_upload_of_follow(self):
        """It outlasts failures once it has stored a moment. Later restores check the moments after that."""
        self._location.chance = 0
        self._next_moment()
        if self._moments:
            self._location.fails_next_changes = True
            self._write()
            self._next_moment()
            self._location.fails_next_changes = False

    def _stop_follow(self):
        self._is_following = False
        if self._follow is not None:
            self._follow.result()
            self._follow = None

    def _on_progress(self, progress):
        if progress.stored_ms:
            self._moments.append(progress.stored_ms)
        if text := progress.warning or progress.problem or progress.stored_ms:
            note(f"FOLLOW {text}")
        if "Starting over" in progress.warning and repr(self.keyspace) in progress.warning:
            if not (self._may_start_over or self._explains_a_new_start(progress.warning)):
                scheduler.found(f"`follow` starts over without a reason: {progress.warning}")
            self._may_start_over = True

    def _explains_a_new_start(self, warning):
        watchers, operations = self.story.watchers, self.story.operations
        is_short_of_room = self.cluster.had_full_disk or (watchers and watchers.history_is_small)
        was_freed = operations.has_unfollowed or operations.history_freed_until > self._followed_since
        events = [each for each in self.cluster.history.events if each.action.place == self.keyspace]
        has_loss = any(each.waiver in LOSSES for each in events)
        if self.cluster.history.has_changed_kind(self.keyspace, since=self._followed_since):
            return True
        return is_short_of_room or (was_freed and "cursor" in warning) or has_loss or self.cluster.may_have_gone_back

    def _periods(self):
        return [each for each in list_periods(PATH, **self._key) if self.keyspace in each.keyspaces]

    def _listed_moments(self):
        periods = self._periods()
        return [ms for ms in self._moments if any(each.from_ms <= ms <= each.to_ms for each in periods)]

    def _next_moment(self):
        """Wait for a moment that has all writes. Without faults, it comes in time."""
        started_at, started_ms = scheduler.peek(), 1000 * time.time()
        while max(self._moments, default=0) < started_ms and scheduler.peek() < started_at + 4 and self._follow:
            time.sleep(0.05)
        is_due = self.cluster.progress.is_calm(scheduler.START_S) and self.cluster.progress.is_steady(started_at)
        if self._follow and is_due and not self._location.failures:
            require(max(self._moments, default=0) >= started_ms, "`follow` stores no moment.")

    # Restores

    def _restore(self, **options):
        restored = self.admin.restore_backup(PATH, keyspace=self.keyspace, **options, **self._key)
        note(f"RESTORED {restored}")
        return restored

    def _check_copy(self, **options):
        restored = self._restore(as_name=COPY, replace=True, replicas=1, **options)
        self._expect_rows(COPY, self._rows_at(restored.taken_ms))
        self.admin.drop_keyspace(COPY)
        return restored

    def _any_backup(self):
        return rng.choice(self._own())

    def _own(self):
        return [each for each in self._backups() if self.keyspace in each.keyspaces]

    def _restore_a_copy(self):
        backup = self._any_backup()
        if any(row.expiry[0] > scheduler.peek() + 100 for row in self._rows.rows.values()):
            with refused(errors.InvalidArgument, "A restore into a keyspace with keys"):
                self._restore(id=backup.id)
        equal(self._check_copy(id=backup.id).taken_ms, backup.taken_ms, "The time of a restored backup")

    def _restore_a_moment(self):
        if self._follow is None:
            self._restart_follow()
        self._next_moment()
        if listed := self._listed_moments():
            ms = rng.choice([listed[-1], rng.choice(listed)])
            at_ms = ms + (rng.choice([0, 40]) if ms < listed[-1] and not self._may_start_over else 0)
            if not any(each.from_ms <= at_ms <= each.to_ms for each in self._periods()):  # `follow` was stopped then
                at_ms = ms
            taken_ms = self._check_copy(at=format_time(at_ms)).taken_ms
            require(ms <= taken_ms <= at_ms, f"A restore to {at_ms} takes the moment {taken_ms}, not {ms}.")

    def _restore_the_latest(self):
        stored_ms = max([*self._listed_moments(), *(each.taken_ms for each in self._own())])
        if not self._may_start_over:  # or the choice needs a confirmation
            taken_ms = self._check_copy(at="latest").taken_ms
            require(taken_ms >= stored_ms, f"The latest state is that of {taken_ms}, although {stored_ms} is stored.")

    def _put_back(self):
        """Restore the keys with a prefix, or all of them, or only count the differences."""
        prefix, dry_run, backup = rng.choice([None, b"a", b"m", b"m1"]), rng.random() < 0.3, self._any_backup()
        listed, started_at = self._listed_moments(), scheduler.peek()
        ms = rng.choice(listed) if listed and rng.random() < 0.5 else None
        source = {"at": format_time(ms)} if ms else {"id": backup.id}
        old, keys = self._rows_at(ms or backup.taken_ms), [key for key in KEYS if key.startswith(prefix or b"")]
        self._may_start_over |= prefix is None and not dry_run
        [restored] = self._restore(**source, prefix=prefix, replace=prefix is None, dry_run=dry_run).keyspaces
        if (expected := self._differences(old, keys, since(started_at))) and (prefix or dry_run):
            equal(restored.differences, expected, f"What a restore of {prefix} reports")
        if not dry_run:
            self._rows.delete(*keys)
            self._rows.unknown = (self._rows.unknown - {*keys}) | (old.unknown & {*keys})
            for key in old.rows.keys() & keys:  # an ordinary write starts the rest of the TTL a bit later
                row, late_s = old.rows[key], scheduler.peek() - started_at if prefix else 0
                self._rows.rows[key] = type(row)(row.value, expiry=(row.expiry[0], row.expiry[1] + late_s))
            self._states.append((since(started_at), self._rows.copy()))
        self._expect_rows(self.keyspace, self._rows.copy())

    def _differences(self, old, keys, span):
        """None: the model cannot tell."""
        counts = dict.fromkeys(["added", "changed", "deleted", "unchanged"], 0)
        for key in keys:
            saved, live = old.possible(key, span), self._rows.possible(key, span)
            if key in old.unknown | self._rows.unknown or len(saved) + len(live) > 2:
                return None
            if saved[0] and live[0]:
                counts["unchanged" if saved[0].value == live[0].value else "changed"] += 1
            elif saved[0] or live[0]:
                counts["added" if saved[0] else "deleted"] += 1
        return Differences(**counts) if self.cluster.progress.is_calm(span[0]) else None

    def check_everything(self):
        """The last moment is complete. The nodes free what `follow` has stored, and after `unfollow` all."""
        self._location.chance = 0
        self._restart_follow()
        self._restore_a_moment()
        self._expect_freed_history()
        self._stop_follow()
        self._verify()
        if not self.admin.unfollow_backup():
            is_report_due = self._moments and self.cluster.progress.is_calm(scheduler.START_S)
            require(not is_report_due, "`unfollow` finds no report, although `follow` has stored moments.")
            self.admin.free_history(None, keyspace=self.keyspace)  # as the command advises
        time.sleep(0.1)
        kept = [each for each in self.admin.history(self.keyspace) if each.keep_ms > 3_600_000]
        equal(kept, [], "The history that the nodes keep after `unfollow`")

    def _expect_freed_history(self):
        if self.cluster.progress.is_calm(scheduler.START_S) and self.story.watchers is None:
            started_at = scheduler.peek()
            for _ in range(8):
                if (kept := sum(each.bytes for each in self.admin.history(self.keyspace))) < FREED_BYTES:
                    return
                time.sleep(0.7)
            is_excused = self._may_start_over or not self.cluster.progress.is_steady(started_at)
            require(is_excused, f"The nodes keep {kept} bytes of changes that `follow` has stored.")

    def clean_up(self):
        for name in list(self.cluster.topology.keyspace_documents):
            if name == COPY and not self.cluster.topology.keyspace_documents[name].dropped:
                self.story.admin.drop_keyspace(name)

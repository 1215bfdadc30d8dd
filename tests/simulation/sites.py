"""`Sites`: a cluster with transfers, and its standby of another size. Each has its `follow` and its `standby run`."""

import time
import traceback
from contextlib import suppress

from shardkv import Admin, Client, OutcomeUnknown, SnapshotLost, TryAgain
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.standby.writer import SoleWriter
from tests.simulation.story import FOREVER_S, SETTINGS, expect
from tests.simulation.world import scheduler, threads
from tests.simulation.world.cluster import SPARE, Cluster, Shape
from tests.simulation.world.faults import Faults
from tests.simulation.world.scheduler import note, rng

ACCOUNTS = [f"account:{number}" for number in range(8)]


def start_program(name, run, clock=None):
    """Run a function in a process of its own, and return the loop by which to kill or pause it."""

    def main():
        try:
            run()
        except Exception:  # noqa: BLE001
            scheduler.found(f"{name} crashed: {traceback.format_exc()}")

    loop = scheduler.Loop(f"{name}-{next(scheduler.serial)}", clock)
    loop.call_soon(threads.Thread, main)
    return loop


def is_refused(kind, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except kind:
        return True
    return False


def advises(site, words):
    return any(words in text for text in site.admin.status().advice)


def new_keyspace(site, name, **shape):
    site.admin.create_keyspace(name, **{"shards": 1} | shape)
    db = site.client(name)
    wait_usable(db, 5)
    return db


def check_sum(rows, what):
    total = sum(int(value) for key, value in rows if key.startswith(b"account:"))
    expect(not total, f"{what} has a wrong sum: {total}.")


class SimulatedSite:
    def __init__(self, name, shape, offset):
        self.cluster = Cluster(shape, offset)
        self.faults = Faults(self.cluster)
        self.admin = self.new_admin()
        self.admin.change_settings(**SETTINGS)
        self.id = self.cluster.topology.cluster.cluster_id
        self.db = self.client()
        self.location = SPARE / f"from-{name}"
        self.other = self.follower = self.applier = None
        self.reports = []

    @property
    def state(self):
        return self.cluster.topology.role.state

    def new_admin(self, timeout=15):
        return Admin(self.cluster.addresses, timeout=timeout)

    def client(self, keyspace="default"):
        return Client(self.cluster.addresses, keyspace=keyspace, timeout=15)

    def _note(self, progress):
        if text := progress.warning or progress.notice or progress.problem:
            self.reports.append(text)
            note(f"REPORT {text}")

    def _serve(self, name, call):
        def run():
            while True:  # as its unit does
                with suppress(TryAgain):
                    call(self.new_admin())
                time.sleep(1)

        return start_program(name, run)

    def follow(self):
        self.follower = self._serve(
            "follow", lambda admin: admin.follow_backup(self.location, every=0.5, on_progress=self._note)
        )

    def apply(self):
        self.applier = self._serve(
            "applier", lambda admin: admin.run_standby(self.other.location, on_progress=self._note)
        )

    def contents(self):
        names = [name for name in self.cluster.topology.keyspaces if not name.startswith("standby-")]
        found = {}
        for name in names:
            with self.client(name) as db:
                found[name] = dict(db.scan())
        return found

    def lose(self):
        for loop in filter(None, (self.follower, self.applier)):
            loop.kill()
        for name in self.cluster.machines:
            self.faults.kill(name, FOREVER_S)

    def come_back(self):
        self.faults.heal()
        self.faults = Faults(self.cluster)
        self.admin.wait_ready(timeout=30, ignore_full=True)

    def restart(self, while_down=lambda: None):
        """Kill and start all servers, but neither `follow` nor `run`. Return the result of `while_down`."""
        for name in self.cluster.machines:
            self.cluster.take_down(name)
        result = while_down()
        for name in self.cluster.machines:
            self.cluster.bring_up(name)
        scheduler.run(3)
        return result

    def snapshot(self):
        """Copy all data directories at one instant."""
        return {name: self.cluster.save_directory(name) for name in (self.cluster.store_host, *self.cluster.nodes)}

    def put_back(self, snapshot):
        def replace_directories():
            self.cluster.history.is_void = True
            for name in self.cluster.nodes:
                self.cluster.copies.lose(name, whole_disk=True)
            for name, saved in snapshot.items():
                self.cluster.replace_directory(name, saved)

        self.restart(replace_directories)


class Sites:
    """`is_large`: with three replicas at both sites. `is_small`: with one node. `west`: fields of its shape."""

    def __init__(self, *, is_large=False, is_small=False, applies=True, east_durability="always", **west):
        replicas = 3 if is_large else 1
        east_nodes, west_nodes = (3, 4) if is_large else (1, 1) if is_small else (2, 3)
        east = Shape(nodes=east_nodes, replicas=replicas, shards=3, durability=east_durability)
        self.east = SimulatedSite("east", east, 0)
        self.west = SimulatedSite("west", Shape(**{"nodes": west_nodes, "replicas": replicas} | west), 10)
        self.east.other, self.west.other = self.west, self.east
        self.cluster = self.east.cluster
        self.acknowledged = []
        """The receipts of the transfers."""
        self.snapshots = 0
        self._running, self._is_stopping = 0, False
        self.east.db.put_many(dict.fromkeys(ACCOUNTS, "0"))
        self.east.follow()
        self.wait(lambda: (self.east.location / "ends/all").exists())
        self.west.admin.create_standby(self.east.location)
        if applies:
            self.west.apply()
            self.wait_current(self.west)

    def add_north(self, source):
        """Return a third cluster, once it is a current standby of `source`."""
        north = SimulatedSite("north", Shape(nodes=1, replicas=1), 20)
        north.other = source
        self.wait(lambda: (source.location / "ends/all").exists())
        north.admin.create_standby(source.location)
        north.apply()
        self.wait_current(north)
        return north

    def wait(self, condition, seconds=40):
        assert scheduler.run(seconds, condition), "The scenario waits in vain."

    def wait_current(self, standby):
        now_ms = scheduler.wall() * 1000
        for _ in range(200):
            if (standby.admin.status().site.taken_ms or 0) > now_ms:
                return
            scheduler.run(0.3)
        raise AssertionError(f"The standby stays behind: {standby.reports[-2:]} {standby.other.reports[-2:]}")

    def client(self, *further, **options):
        """That of a program which knows both sites, and perhaps further ones."""
        addresses = [site.cluster.addresses for site in (self.east, self.west, *further)]
        return Client(",".join(addresses), **{"cluster_id": self.east.id, "timeout": 5} | options)

    def _repeat(self, name, new_client, call, pause_s):
        def run():
            with new_client() as db:
                while not self._is_stopping:
                    with suppress(TryAgain, OutcomeUnknown, SnapshotLost):
                        call(db)
                    time.sleep(rng.uniform(0, 2 * pause_s))
            self._running -= 1

        self._running += 1
        start_program(name, run)

    def transfer(self, db):
        def move(tx):
            tx.add(source, -amount)
            tx.add(target, amount)
            tx.add(receipt)

        (source, target), amount = rng.sample(ACCOUNTS, 2), rng.randrange(1, 1000)
        receipt = b"receipt:%d" % next(scheduler.serial)
        db.transact(move)
        self.acknowledged.append(receipt)

    def keep_transferring(self, pause_s=0.1):
        self._repeat("teller", self.client, self.transfer, pause_s)

    def check_snapshot(self, db):
        with db.snapshot() as snapshot:
            check_sum(snapshot.scan(prefix="account:"), "A snapshot")
        self.snapshots += 1

    def keep_checking(self, site):
        self._repeat("auditor", site.client, self.check_snapshot, 0.25)

    def stop_programs(self):
        self._is_stopping = True
        self.wait(lambda: not self._running)
        self._is_stopping = False

    def stop_within_a_moment(self, seconds):
        """Let the applier write half of a transfer, and then pause."""
        write, paused = SoleWriter.write, []

        def in_halves(writer, keyspace, changes):
            SoleWriter.write = write
            first, *rest = sorted(changes, key=lambda change: change[1])
            write(writer, keyspace, [first])
            paused.append(True)
            time.sleep(seconds)
            write(writer, keyspace, rest)

        SoleWriter.write = in_halves
        self.transfer(self.east.db)
        self.wait(lambda: paused)

    def prepare_switch(self):
        self.west.follow()
        self.east.apply()
        self.wait(lambda: (self.west.location / "ends/all").exists())

    def expect_equal(self, standby):
        self.wait_current(standby)
        ours, theirs = standby.contents(), standby.other.contents()
        expect(ours == theirs, "The standby differs from its source.")

    def expect_paused(self, standby, contents):
        scheduler.run(8)
        expect(standby.contents() == contents, "The standby has given up its data.")
        expect(standby.admin.status().site.is_paused and advises(standby, "has paused"), "The standby raises no alert.")

    def expect_receipts(self, site):
        rows = dict(site.db.scan())
        check_sum(rows.items(), "The writable cluster")
        expect(rows.keys() >= {*self.acknowledged}, "An acknowledged transfer is lost.")
        expect({rows[key] for key in rows if key.startswith(b"receipt:")} <= {b"1"}, "A transfer was applied twice.")

    def finish(self):
        scheduler.report_lost_exceptions()

"""The sites of the story, and locations that deliver their changes late."""

import os
import shutil
import time
from contextlib import nullcontext, suppress
from unittest.mock import Mock, patch

from shardkv import Client, ShardKVError, TryAgain
from shardkv.backup.location.format import MissingObject
from shardkv.backup.location.objects import Directory
from shardkv.servers.metadata import service
from tests.simulation.sites import SimulatedSite, start_program
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import SPARE
from tests.simulation.world.faults import Faults
from tests.simulation.world.scheduler import note, rng

LATE_S_MAX = 4


class OperatedSite(SimulatedSite):
    """`clock`: that of the machine with its `follow`, `run` and commands. `reads`: the location of its `run`."""

    def __init__(self, name, shape, offset, cluster_id=""):
        with patch.object(service, "uuid", Mock(uuid4=lambda: cluster_id)) if cluster_id else nullcontext():
            super().__init__(name, shape, offset)
        self.name, self.is_clone = name, bool(cluster_id)
        self.clock, self.reads = scheduler.Clock(), None
        self.is_lost = self.has_old_rule = self.has_dismissed = self.was_put_back = False
        self.is_current_copy = True
        """As a standby: whether it has read the location that its source was writing."""
        self.changed_at = scheduler.peek()
        """When it last had a fault, or one of its programs started."""

    def __repr__(self):
        return self.name

    @property
    def role(self):
        return self.cluster.topology.role

    @property
    def is_serving(self):
        return self.role.is_writable and not self.role.is_rehearsal

    @property
    def keyspaces(self):
        return [name for name in self.cluster.topology.keyspaces if not name.startswith(("standby-", "restore-"))]

    def _serve(self, name, call):
        def run():
            while True:  # as its unit does
                with suppress(ShardKVError):
                    call(self.new_admin())
                time.sleep(1)

        self.changed_at = scheduler.peek()
        return start_program(f"{name}-{self.name}", run, self.clock)

    def follow(self):
        self.stop("follower")
        super().follow()

    def apply(self):
        self.stop("applier")
        if location := self.reads:
            self.applier = self._serve("applier", lambda admin: admin.run_standby(location, on_progress=self._note))

    def stop(self, program):
        if (loop := getattr(self, program)) is not None:
            loop.kill()
        setattr(self, program, None)

    def lose(self):
        self.stop("follower"), self.stop("applier")
        super().lose()
        self.is_lost = True

    def come_back(self):
        """It is not ready while a copy is unfinished, which only its `run` can change."""
        self.faults.heal()
        self.faults = Faults(self.cluster)
        scheduler.run(3)
        self.is_lost, self.changed_at = False, scheduler.peek()

    def copy_of_location(self):
        return shutil.copytree(self.location, SPARE / f"copy-{next(scheduler.serial)}")

    def takes_writes(self):
        with suppress(TryAgain), Client(self.cluster.addresses, keyspace=self.keyspaces[0], timeout=2) as db:
            db.put("probe", "x")
            return True
        return False


class LateLocations:
    """While `is_late`, each object of changes reaches all but `follow` after a delay of its own."""

    def __init__(self, delay_s=lambda: rng.uniform(0, LATE_S_MAX)):
        self.is_late = self.was_late = False
        self._arrivals = {}
        write, read, sizes_within = Directory.write, Directory.read, Directory.sizes_within

        def late_write(directory, name, chunks):
            if self.is_late and name.startswith("changes/"):
                self.was_late = True
                self._arrivals[directory.location, name] = scheduler.peek() + delay_s()
            write(directory, name, chunks)

        def late_read(directory, name):
            if not self._has_arrived(directory, name):
                note(f"LATE {name}")
                raise MissingObject(f"{name} is missing.")
            return read(directory, name)

        def late_sizes(directory, spans):
            return (each for each in sizes_within(directory, spans) if self._has_arrived(directory, each[0]))

        Directory.write, Directory.read, Directory.sizes_within = late_write, late_read, late_sizes

    def _has_arrived(self, directory, name):
        is_follow = getattr(scheduler.current(), "name", "").startswith("follow")
        return is_follow or self._arrivals.get((directory.location, name), 0) <= scheduler.peek()


def is_same(location, other):
    return None not in (location, other) and os.path.abspath(location) == os.path.abspath(other)

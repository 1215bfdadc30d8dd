"""`Safekeeping`: the operator's backups, with or without `follow`, and the check that the advice brings back all of it.

It keeps a ledger of its own in `default`: keys whose values only rise. What it reads before a backup or a moment is
*stored*, and no later value may be below that, whatever is lost.
"""

from contextlib import contextmanager, suppress

from shardkv import Client, errors
from shardkv.control.commands.losses import losses_of
from shardkv.control.recovery.terms import granted_term
from tests.simulation.checks.extents import Extent
from tests.simulation.checks.history import Action
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE
from tests.simulation.world.scheduler import note, rng

LOCATION = SPARE / "safe"
KEYS = [f"{letter}-ledger-{number}".encode() for letter in "05afkmtx" for number in range(2)]
DOOMED = [f"{letter}-doomed-{way}".encode() for letter in "0fmx" for way in ("key", "range", "ttl", "tx", "pop")]
"""They are in the backups, and are deleted in these ways just before the lost keys are put back."""
LOSING = {"lose_disk", "lose_machine", "revert_disk"}
"""The faults against which it helps."""
UNDOING = {"restore_backup", "follow_backup", "forget_loss", "set_partition"}
"""The operations that take `default` back, or give up its lost keys or its use of earlier backups, on purpose."""


class Safekeeping:
    def __init__(self, cluster, *, follows):
        self.put_back = []
        """The result of each restore."""
        self._cluster, self._admin = cluster, cluster.admin
        self._follows = follows
        self._count = 0
        self._written = {key: [] for key in KEYS}
        """By key: the count of each write that may have been applied, and whether it is a delete."""
        self._stored = dict.fromkeys(KEYS, 0)
        """By key: the count of its last write that a backup or moment has."""

    def _read(self):
        with Client(ROUTERS, timeout=2) as db:
            return {key: value and int(value) for key, value in db.get_many(KEYS).items()}

    def write(self, keys=None):
        """A key that is deleted before a loss is accepted may come back. `restore_lost` deletes keys after that."""
        with Client(ROUTERS, timeout=2) as db:
            for key in keys or rng.sample(KEYS, 6):
                self._count += 1
                deletes = not self._cluster.copies.lost_nodes and rng.random() < 0.2
                self._written[key].append((self._count, deletes))
                db.delete(key) if deletes else db.put(key, str(self._count))

    def store(self):
        """Take a backup, or let `follow` store a moment. Both also run after a loss."""
        term, read_at = granted_term(self._cluster.topology), scheduler.peek()
        values, is_whole = self._read(), not self._cluster.copies.lost_nodes
        if not losses_of(self._cluster.topology, "default"):  # a delete of a range must not find them after a loss
            with Client(ROUTERS, timeout=2) as db:
                db.put_many(dict.fromkeys(DOOMED, "stored"))
        if self._follows and rng.random() < 0.8:
            moments = []
            self._admin.follow_backup(
                LOCATION,
                every=0.4,
                keyspaces=["default"],
                stop=_After(0.3),
                on_progress=lambda progress: moments.append(progress.stored_ms),
            )
            if not any(moments):
                return
        elif "default" not in self._admin.create_backup(LOCATION).keyspaces:
            return
        if term != granted_term(self._cluster.topology):  # a job has accepted a loss since the read
            return
        if self._has_lost_power(since=read_at):
            return
        for key, value in values.items():
            if value is None and is_whole:  # of the deletes that may have done it, the first one counts
                later = (count for count, deletes in self._written[key] if deletes and count >= self._stored[key])
                value = next(later, 0)
            self._stored[key] = max(self._stored[key], value or 0)
        note(f"STORED {self._stored}")

    def _has_lost_power(self, *, since):
        return any(each.waiver == "power_loss" and each.end > since for each in self._cluster.history.events)

    def work(self):
        attempt(self.write)
        attempt(self.store)

    def restore_lost(self):
        """Run `backup restore --lost`. Programs have written since the loss, and that must stay."""
        self.work()
        read_at, before = scheduler.peek(), self._read()
        has_stayed = self._delete_doomed()
        try:
            with self._putting_back():
                restored = self._admin.restore_backup(LOCATION, lost=True, keyspace="default")
        except errors.InvalidArgument as error:
            if "has no backup" not in error.message:
                raise
            self._admin.forget_loss("default")  # `check` shows whether that is true
            return
        note(f"PUT BACK {restored}")
        self.put_back.append(restored)
        with Client(ROUTERS, timeout=2) as db:
            back = [key for key, value in db.get_many(DOOMED).items() if value is not None]
        if back and has_stayed() and not self._has_lost_power(since=read_at) and not self._cluster.history.is_void:
            scheduler.found(f"The restore of the lost keys brought back {back[0]}, which was deleted since the loss.")
        for key, value in self._read().items():
            if not self._is_at_least(key, value, before[key] or 0):
                finding = f"The restore of the lost keys took {key} back from {before[key]} to {value}."
                if self._has_lost_power(since=read_at) or self._cluster.history.is_void:
                    self._cluster.history.suspect(finding, since=read_at, keys=[key], waivers={"power_loss"})
                else:  # at once, since later findings follow from it
                    scheduler.found(finding)

    def _delete_doomed(self):
        """Delete keys, and let compactions see that. Return a function that says whether nothing was lost since."""
        topology = self._cluster.topology
        losses, lost_nodes = {loss.term for loss in losses_of(topology, "default")}, {*self._cluster.copies.lost_nodes}
        with Client(ROUTERS, timeout=2) as db:
            db.delete_many(DOOMED[::5])
            for key in DOOMED[1::5]:
                db.delete_range(key, key + b"\0")
            db.put_many(dict.fromkeys(DOOMED[2::5], "expires"), ttl=0.001)
            db.transact(lambda tx: [tx.delete_range(key, key + b"\0") for key in DOOMED[3::5]])
            db.transact(lambda tx: [*map(tx.pop, DOOMED[4::5])])
        scheduler.run(0.01)
        attempt(self._admin.compact)

        def has_stayed():
            now = self._cluster.topology
            has_new_loss = not losses >= {loss.term for loss in losses_of(now, "default")}
            return not has_new_loss and lost_nodes >= {*self._cluster.copies.lost_nodes}

        return has_stayed

    def interrupt_restore_lost(self):
        """Stop `backup restore --lost` when it turns to a second backup or moment."""
        plans = []

        def on_plan(plan):
            plans.append(plan)
            if len(plans) == 2:
                raise KeyboardInterrupt

        with suppress(KeyboardInterrupt), self._putting_back():
            self._admin.restore_backup(LOCATION, lost=True, keyspace="default", on_plan=on_plan)

    @contextmanager
    def _putting_back(self):
        """To the history, the lost keys may get any earlier value once more."""
        cluster, call = self._cluster, scheduler.peek()
        losses = losses_of(cluster.topology, "default")
        trouble, is_known = cluster.progress.on_trouble(), False
        try:
            yield
            trouble[1], is_known = scheduler.peek(), True
        finally:
            for loss in losses:
                extent = Extent(partition=cluster.shape.partition, start=loss.start, stop=loss.stop)
                action = Action("lose", "default")
                cluster.history.add_event(action, call, "accepted_loss", is_known=is_known, extent=extent)

    def check(self):
        """Requires a cluster that is ready, and has no more advice."""
        for key, value in () if self._cluster.history.is_void else self._read().items():
            if not self._is_at_least(key, value, self._stored[key]):
                scheduler.found(
                    f"The advice did not bring back what was stored: {key} is {value}, not {self._stored[key]}."
                )

    def _is_at_least(self, key, value, least):
        if value is not None:
            return value >= least
        return not least or any(deletes and count >= least for count, deletes in self._written[key])


class _After:
    """The `stop` of `follow`."""

    def __init__(self, seconds):
        self._end = scheduler.peek() + seconds

    def is_set(self):
        return scheduler.peek() >= self._end

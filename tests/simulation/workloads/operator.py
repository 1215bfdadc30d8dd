"""The operator after the faults have ended, who takes only the steps that the cluster advises.

The operator knows which machines and disks are really lost, and gives up no other data. With
`Safekeeping`, the operator has backups, and the advice must bring back all that they have.
"""

from collections import Counter
from functools import partial

from shardkv import errors
from shardkv.admin import Step, advice_of
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

PATIENCE_S = 4.0
"""How long the operator waits before the first step, and after each one."""
TIME_MAX_S = 120.0
TRIES_MAX = 3
REUSED_ID = "to two different shards"
KEPT = "keeps data of"
"""This advice would hide data that is left on a disk. Metadata that went back may leave some: of a lost split. So may a
rebuild without the nodes that knew a keyspace, if its name is taken before they return."""


def lose_original(cluster, name):
    """Leave only the old copy of a directory that has taken the place of the one last used."""
    note(f"ONLY THE OLD COPY of {name} is left")
    cluster.machines[name].last_used = None
    cluster.copies.lose(name, whole_disk=False)


class Operator:
    def __init__(self, cluster, operations, on_step=lambda: None):
        self._cluster, self._admin, self._operations = cluster, cluster.admin, operations
        self._machines = cluster.machines
        self._tries = Counter()
        self._on_step = on_step
        self._safekeeping = operations.safekeeping

    def make_ready(self):
        """Return whether the cluster became ready."""
        for machine in self._machines.values():
            if machine.last_used and not self._cluster.is_strict and rng.random() < 0.5:
                lose_original(self._cluster, machine.name)
        if self._safekeeping is None:
            return self._take_advice()
        if not self._take_advice():
            return False
        attempt(self._safekeeping.store)  # after a rebuild, the status learns only from this that there are backups
        if not self._take_advice():
            return False
        self._safekeeping.check()
        return True

    def _take_advice(self):
        end, next_step_at = scheduler.peek() + TIME_MAX_S, scheduler.peek() + PATIENCE_S
        while not scheduler.findings:
            problem, remedies = self._look()
            if not problem:
                return True
            if scheduler.peek() > end:
                texts = "".join(f"\n    {each.text}" for each in remedies)
                scheduler.found(f"The cluster does not become ready. {problem} The advice is:{texts or ' none'}")
            elif scheduler.peek() >= next_step_at or self._cluster.metadata_lost:
                note(f"NOT READY {problem} {[each.text for each in remedies]}")
                if any(self._follow(each.steps) for each in remedies if self._counts(each)):
                    next_step_at = scheduler.peek() + PATIENCE_S
            scheduler.run(1)
        return False

    def _counts(self, advice):
        if any(step.action == "raise_size" for step in advice.steps):  # the workloads fill keyspaces on purpose
            return False
        if self._cluster.was_outdated or KEPT not in advice.text:
            return True
        nodes = [name for step in advice.steps if step.action == "remove_node" for name in step.names]
        if not (nodes and self._cluster.copies.displaced_shards):
            return False
        kept = {shard for node in self._admin.nodes() if node.name in nodes for shard in node.kept}
        return bool(kept) and kept <= self._cluster.copies.displaced_shards

    def _look(self):
        """Return what is wrong, if anything, and all advice."""
        if self._cluster.metadata_lost:  # the launcher says so
            return "The metadata is lost.", [
                advice_of(errors.LaunchError("", detail={"steps": [{"action": "rebuild"}]}))
            ]
        refusals = [
            advice_of(machine.refusal)
            for name, machine in self._machines.items()
            if machine.refusal and not machine.gone and not self._cluster.is_removed(name)
        ]
        try:
            status = self._admin.wait_ready(timeout=0.001, ignore_full=True)
            problem = " ".join(each.text for each in status.remedies if each.steps and self._counts(each))
        except errors.DeadlineExceeded as error:
            problem, status = error.message, None
        except errors.UnavailableError as error:
            if "findings" not in error.detail:  # with them, it reports a failed removal
                raise
            problem, status = error.message, None
        try:
            return problem, [*refusals, *(status or self._admin.status()).remedies]
        except (errors.UnavailableError, errors.DeadlineExceeded) as error:
            return problem, [*refusals, advice_of(error)]

    def _follow(self, steps, depth=0):
        """Take the first step that is possible. Returns whether there was one."""
        for step in steps:
            if self._tries[str(step)] < TRIES_MAX and (call := self._call_for(step)):
                self._tries[str(step)] += step.action not in ("add_node", "restore_lost")
                note(f"STEP {step}")
                self._on_step()
                error = attempt(call)
                if error is None and step.then:
                    scheduler.run(1)
                    self._follow([step.then], depth)
                if error is None or (depth < 2 and self._follow(advice_of(error).steps, depth + 1)):
                    return True
        return False

    def _call_for(self, step: Step):
        """Return the call that carries a step out. None: it is impossible, or would change nothing."""
        admin, operations, names = self._admin, self._operations, step.names
        machines = [self._machines[name] for name in names if name in self._machines]
        present = [machine for machine in machines if not machine.gone]
        copies = self._cluster.copies
        lost = copies.lost_nodes | (copies.misled_nodes if step.action == "recover" else set())
        lost = lost | (copies.outrun_learners if step.action == "wipe_directory" else set())
        lost = {*self._cluster.nodes} if self._cluster.history.is_void else lost
        lost = lost | {each.name for each in machines if each.refusal and REUSED_ID in each.refusal.message}
        if step.action == "repair_store" and present:  # `DamagedShard` has restored the block, so only this is left
            return partial(self._each, self._restart, present)
        if step.destroys_only_copy and step.action != "accept_clock" and not lost.issuperset(names or [None]):
            return None
        match step.action:
            case "start" | "restart" if any(machine.last_used for machine in present):
                return partial(self._each, self._start_on_last_directory, present)
            case "start" if not all(machine.runs or machine.refusal for machine in present):
                return partial(self._each, self._restart, [machine for machine in present if not machine.runs])
            case "restart" if any(machine.runs for machine in present):
                return partial(self._each, self._restart, present)
            case "stop" if any(machine.runs for machine in present):
                return partial(self._each, self._restart, present)
            case "wipe_directory" if present and lost.issuperset(names):
                return partial(self._each, self._wipe, present)
            case "correct_clock" if any(machine.clock.offset_s for machine in self._machines.values()):
                return partial(self._each, self._correct_clock, self._machines.values())
            case "free_disk" if any(machine.disk.is_crowded for machine in present):
                return partial(self._each, self._free_disk, present)
            case "accept_clock":
                return partial(operations.accept_clock, names[0])
            case "recover" if lost.issuperset(names):
                return partial(operations.recover, names)
            case "add_node":
                return operations.add_node
            case "remove_node":
                return partial(operations.remove_node, names[0])
            case "remove_host":
                return partial(operations.remove_host, names[0])
            case "forget" if not present:
                return partial(operations.forget, names[0])
            case "rebalance":
                return admin.rebalance
            case "enable_balance":
                return partial(admin.change_settings, auto_balance=True)
            case "grow_shards":
                return partial(admin.change_settings, split_node_parts=64)
            case "move_shard":
                return partial(admin.move_shard, step.shard, names[0])
            case "set_replicas":
                return partial(admin.set_replicas, step.keyspace, step.replicas)
            case "drop_keyspace" if step.keyspace != "default":
                return partial(operations.drop_keyspace, step.keyspace)
            case "resume_job":
                return partial(admin.resume_job, step.job)
            case "cancel_job":
                return partial(admin.cancel_job, step.job)
            case "restore" if operations.last_restore:
                return operations.restore_again
            case "restore_lost" if self._keeps(step.keyspace):
                return self._safekeeping.restore_lost
            case "forget_loss" if not self._keeps(step.keyspace):
                return partial(admin.forget_loss, step.keyspace)
            case "rebuild" if not names:
                return operations.rebuild
            case "rebuild" if all(map(self._is_last_copy, names)):
                return partial(self._rebuild_from_old_copies, names)
        return None

    def _keeps(self, keyspace):
        return self._safekeeping is not None and keyspace == "default"

    def _is_last_copy(self, name):
        """Whether a node has only an old copy of its directory, and no other node has all of its shards."""
        machine, topology = self._machines[name], self._cluster.topology
        is_old_copy = machine.refusal and "old copy" in machine.refusal.message and not machine.last_used
        shards = topology.shards.held_by(name)
        is_alone = any(shard.doubt or not self._cluster.copies.intact(topology, shard) for shard in shards)
        return bool(is_old_copy and not machine.gone and is_alone)

    def _rebuild_from_old_copies(self, names):
        report = self._operations.rebuild(names)
        further = {*report.old_copies, *report.missing} if report.old_copies and report.missing else set()
        if further and further <= self._cluster.copies.lost_nodes:  # as the report advises
            self._operations.rebuild(sorted({*names, *further}))

    def _each(self, call, machines):
        for machine in machines:
            call(machine)

    def _restart(self, machine):
        self._cluster.kill(machine.name)
        self._cluster.start(machine.name)

    def _start_on_last_directory(self, machine):
        if machine.last_used:
            (directory, forget), machine.last_used = machine.last_used, None
            self._cluster.replace_directory(machine.name, directory)
            forget()
            self._cluster.start(machine.name)

    def _wipe(self, machine):
        self._cluster.wipe(machine.name)
        self._cluster.start(machine.name)

    def _correct_clock(self, machine):
        machine.clock.offset_s = 0

    def _free_disk(self, machine):
        machine.disk.is_crowded = False

"""The machines of a simulated cluster, each with one real process, which is restarted as the launcher would."""

import asyncio
import os
import shutil
import traceback
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from shardkv import Admin
from shardkv.base.sizing import NODE_BYTES_MIN, BudgetGrowth
from shardkv.control.commands import resize
from shardkv.errors import ShardKVError, StorageError, StorePoisoned, WritesBlocked
from shardkv.limits import DEFAULT_LIMITS
from shardkv.servers.config import NodeSection, RouterSection
from shardkv.servers.metadata import service
from shardkv.topology.documents import ClusterDocument
from shardkv.topology.view import Topology
from shardkv_node.clock_check import wait_for_clock
from shardkv_node.engine.options import Options
from shardkv_node.offline import meta_rebuild
from shardkv_node.process import NodeProcess, NodeSettings
from shardkv_node.replication.log.segments import Segments
from shardkv_node.state_files import TOPOLOGY_FILE, read_topology
from shardkv_router.process import RouterProcess, RouterSettings
from tests.simulation.checks import invariants
from tests.simulation.checks.conditions import Conditions
from tests.simulation.checks.copies import Copies
from tests.simulation.checks.history import History
from tests.simulation.checks.progress import Progress
from tests.simulation.world import network, scheduler
from tests.simulation.world.disk import DISK_RESERVE_BYTES, PLENTY_BYTES, Disk, SimulatedVfs, Syncer
from tests.simulation.world.scheduler import note, rng
from tests.simulation.world.store import ETCD, Etcd, EtcdClient, ObservedStore

ROUTERS = "router-1:1,router-2:1"
ROOT, SPARE = Path("cluster"), Path("spare")
"""The data directories; and those that are elsewhere, such as snapshots."""
RESTART_S = 1.0
GROWTH = BudgetGrowth(frozenset(["memtable_bytes_max", "block_cache_bytes"]), memtable_share=1, cache_share=2)
"""So fast that a few hundred keys make a difference."""


@dataclass(frozen=True)
class Shape:
    nodes: int = 3
    replicas: int = 3
    shards: int = 2
    partition: str = "hash"
    etcd: bool = False
    """Two metadata processes in front of etcd, instead of one with the embedded store."""
    memtable_bytes: int = 64 << 10
    segment_bytes: int = 1 << 24
    short_log_bytes: int = 1 << 30
    """The default of `replication_log_bytes`: the log gives way down to this size, unless `node` sets that key."""
    sync_s: float = 0.003
    durability: str = "always"
    lease_ms: int = 0
    """The nodes' own `read_lease_ms`; 0: they follow the setting."""
    drifts: bool = False
    """Whether the clocks of the machines run at different speeds. With `lease_ms`, they always do."""
    handover_s: float = 3.0
    split_at: tuple[bytes, ...] = ()
    latency_s: float = 0.002
    hosts: tuple[str, ...] = ()
    """Nodes on one host lose their power together. By default, each node has its own."""
    zones: tuple[str, ...] = ()
    disk_bytes: tuple[int, ...] = (PLENTY_BYTES,)
    clock_offsets_s: tuple[float, ...] = (0,)
    """The nodes take these in turn."""
    skips_tablets: bool = False
    """Whether no tablet has the number of a shard, or of a tablet on another node. A mix-up of these then shows."""
    engine: dict = field(default_factory=dict)
    node: dict = field(default_factory=dict)
    router: dict = field(default_factory=dict)
    """Further options. With `grows` in `engine`, the budgets of the nodes follow their tables and their memory."""


class Machine:
    def __init__(self, name, sync_s):
        self.name, self.directory = name, ROOT / name
        self.clock, self.disk = scheduler.Clock(), Disk(str(SPARE), sync_s)
        self.disk.name = name
        self.host, self.zone = name, ""
        self.memory_bytes = None
        """The share of its node. None: it keeps changing, as if other nodes came and went."""
        self.loop = self.stop = self.process = None
        self.router = None
        """Its `RouterProcess`, if it is a router. `process` is that of a node."""
        self.started_at = self.paused_until = 0.0
        self.on_acknowledged = None
        """Called when its node answers writes, if `NodeChecks` are on."""
        self.outages = 0
        """The number of reasons for which it stays down."""
        self.gone = False
        """Whether it is lost, and never returns."""
        self.refusal = None
        """The error with which its process last exited."""
        self.last_used = None
        """Where its directory is, while an old copy has taken its place."""

    def measure_memory(self):
        return rng.choice([NODE_BYTES_MIN, 1 << 36, 1 << 36]) if self.memory_bytes is None else self.memory_bytes

    @property
    def runs(self):
        return self.loop is not None and not self.loop.dead


class Cluster:
    """Starts a cluster, and waits until it is ready. A second one needs an `offset` for the numbers in its names."""

    def __init__(self, shape, offset=0):
        ROOT.mkdir(exist_ok=bool(offset)), SPARE.mkdir(exist_ok=bool(offset))
        self._meta = f"meta-{offset}" if offset else "meta"
        routers = [f"router-{offset + 1}", f"router-{offset + 2}"]
        self.addresses = ",".join(f"{name}:1" for name in routers)
        Segments.__init__.__defaults__ = (shape.segment_bytes,)
        network.latency_s = shape.latency_s
        self.shape, self.etcd, self.machines = shape, Etcd(), {}
        self.topology = Topology()
        """What the metadata store has, or last had."""
        self.history, self.copies, self.progress = History(), Copies(self), Progress(self)
        self.metas = ["meta-1", "meta-2"] if shape.etcd else [self._meta]
        self.store_host = ETCD if shape.etcd else self._meta
        self.store, self.metadata_lost = None, False
        self.was_outdated = False
        """Whether a fault has put the metadata back."""
        self._was_rebuilt_in_part = False
        self.had_full_disk = False
        self.is_strict = True
        """Whether results are checked also where docs/guarantees.md promises none. Scenarios ask for that."""
        self._suffered = {"directory": set(), "metadata": set()}
        self.nodes = []
        self.observers = []
        """Calls that get the topology before and after each change."""
        self.on_node_opened = []
        """Calls that get the machine of a node that has recovered its store."""
        for name in dict.fromkeys([self.store_host, *self.metas, *routers]):
            self.add_machine(name)
        self.machines[self.store_host].directory = ROOT / self._meta
        for number in range(shape.nodes):
            self.add_machine(f"node-{offset + number + 1}")
        self.conditions = Conditions(self)
        self.admin = Admin(self.addresses, timeout=6)
        scheduler.run(0.3)
        self.admin.wait_ready(timeout=20, ignore_full=True)
        routers = [name for name in self.machines if name.startswith("router")]
        assert scheduler.run(5, lambda: all(network.is_listening(name, 1) for name in routers)), "A router is missing."

    def add_machine(self, name):
        self.machines[name] = Machine(name, self.shape.sync_s)
        if self.shape.lease_ms or self.shape.drifts:
            self.machines[name].clock.set_speed(rng.choice([1, scheduler.SPEED_MAX]))
        if name.startswith("node"):
            zones, sizes = self.shape.zones or ("",), self.shape.disk_bytes
            hosts = self.shape.hosts or (name,)
            self.machines[name].host = hosts[len(self.nodes) % len(hosts)]
            self.machines[name].zone = zones[len(self.nodes) % len(zones)]
            self.machines[name].disk.size_bytes = sizes[len(self.nodes) % len(sizes)]
            offsets_s = self.shape.clock_offsets_s
            self.machines[name].clock.offset_s = offsets_s[len(self.nodes) % len(offsets_s)]
            self.nodes.append(name)
        self.start(name)

    @contextmanager
    def launching(self):
        """Let a resize take all nodes for those of a launcher, although they listen on ports."""
        with patch.object(resize, "starter_of", lambda topology, name: "launcher"):
            yield

    def launch(self, name):
        """Give an added node a machine, unless it has one."""
        if name not in self.machines:
            self.add_machine(name)

    def nodes_on(self, host):
        return [name for name in self.nodes if self.machines[name].host == host]

    def is_removed(self, name):
        return name in self.topology.wanted and self.topology.wanted[name].state == "removed"

    def is_registered(self, name):
        """Whether the store has the current start of a node."""
        machine, known = self.machines[name], self.topology.nodes.get(name)
        return bool(known and machine.process and known.start_id in machine.process._identity.file.start_ids[-1:])

    def is_io_error(self, error, *, since):
        """Whether a failed write or sync explains the error of a call that has started at this time."""
        failed_at = max(machine.disk.failed_at for machine in self.machines.values())
        is_of_a_disk = type(error) in (StorageError, StorePoisoned, WritesBlocked)
        return is_of_a_disk and self.progress.excuses_io_error(failed_at, since)

    # Processes

    def start(self, name):
        """Start a process, unless it runs or has to stay down."""
        machine = self.machines[name]
        if machine.runs or machine.outages or machine.gone or self.is_removed(name):
            return
        if not (self.metadata_lost and name in (self.store_host, *self.metas)):  # the launcher refuses that
            machine.loop, machine.stop = scheduler.Loop(name, machine.clock), asyncio.Event()
            machine.started_at = scheduler.peek()
            machine.loop.create_task(self._run(machine, machine.loop))

    async def _run(self, machine, loop):
        machine.refusal = machine.process = None
        try:
            await self._process(machine)
        except ShardKVError as error:
            if not loop.dead:
                machine.refusal = error
                note(f"EXIT {error}")
        except Exception:  # noqa: BLE001
            if not loop.dead:
                scheduler.found(f"{machine.name} crashed: {traceback.format_exc()}")
        loop.kill()
        scheduler.after(RESTART_S * (3 if machine.refusal else 1), self.start, machine.name)

    def _process(self, machine):
        name, shape, stop = machine.name, self.shape, machine.stop
        common = {"name": name, "bind": name, "port": 1, "limits": DEFAULT_LIMITS, "serves_all_accounts": True}
        meta = [f"{each}:1" for each in self.metas]
        embedded = self._open_store
        if name == ETCD:
            return self.etcd.serve(embedded(machine.directory), stop)
        if name in self.metas:
            initial = ClusterDocument("", shape.nodes, shape.partition, shape.shards, [*shape.split_at], shape.replicas)
            store = (lambda directory: EtcdClient(self.etcd)) if shape.etcd else embedded
            settings = service.MetaSettings(
                **common, store=store, data_dir=ROOT / self._meta, initial=initial, lease_s=5
            )
            return service.run_meta(settings, stop)
        if name.startswith("router"):
            options = RouterSection(**shape.router)
            machine.router = RouterProcess(RouterSettings(**common, meta=meta, reuse_port=False, options=options))
            return machine.router.run(stop)
        options = dict(shape.engine)
        growth = GROWTH if options.pop("grows", False) else BudgetGrowth()
        engine = Options(
            workers=0,
            durability=shape.durability,
            scrub_bytes_per_s=0,
            memtable_bytes_max=shape.memtable_bytes,
            disk_reserve_bytes=DISK_RESERVE_BYTES,
            **options,
        )
        node = NodeSection(
            read_lease_ms=shape.lease_ms, **{"replication_log_bytes": shape.short_log_bytes} | shape.node
        )
        settings = NodeSettings(
            **common,
            meta=meta,
            data_dir=str(machine.directory),
            engine=engine,
            growth=growth,
            node=node,
            given=frozenset(f"node.{key}" for key in shape.node),
            host=machine.host,
            zone=machine.zone,
            handover_s=shape.handover_s,
        )
        return self._run_node(machine, settings)

    async def _run_node(self, machine, settings):
        name, shape, stop = machine.name, self.shape, machine.stop
        vfs = SimulatedVfs(machine.disk, machine.loop)
        if not await wait_for_clock(settings, settings.data_dir, settings.meta, vfs, stop):
            return
        machine.process = NodeProcess(settings, vfs, Syncer)
        machine.process._budgets._measure_memory = machine.measure_memory
        if shape.skips_tablets and machine.process._store.catalog.state.next_tablet == 1:
            machine.process._store.tablets.reserve_numbers(100 * int(name.removeprefix("node-")))
        self.copies.watch(machine, machine.process._store, machine.process._replication.storage)
        invariants.check_after_each_step(machine)
        for call in self.on_node_opened:
            call(machine)
        await machine.process.run(stop)

    def _open_store(self, directory):
        self.store = ObservedStore(directory, self._on_entries)
        return self.store

    def _on_entries(self, revision, entries, *, whole):
        before = Topology() if whole else self.topology
        self.topology = before.with_entries(revision, [(entry.key, entry.value) for entry in entries])
        self.copies.excuse_unwitnessed(before, self.topology)
        self.copies.observe(self.topology)
        self.history.observe(self.topology)
        for observe in self.observers:
            observe(before, self.topology)
        if self.topology.shards.changed_since(before.shards):
            self.progress.on_shard_change()
        for name, wanted in self.topology.wanted.items():
            if wanted.started_by == "launcher" and name not in self.machines:
                scheduler.after(0.1, self.launch, name)
        for name in self.nodes:
            if self.is_removed(name):
                scheduler.after(rng.uniform(0.1, 1), self._stop_if_removed, name)

    def _stop_if_removed(self, name):
        if self.is_removed(name) and self.machines[name].runs:
            self.progress.on_trouble(0)  # its snapshots end
            self.terminate(name)

    def kill(self, name):
        """SIGKILL. The process stays down until `start`."""
        self.machines[name].loop.kill()

    def terminate(self, name):
        """SIGTERM."""
        machine = self.machines[name]
        machine.loop.call_soon(machine.stop.set)

    def take_down(self, name):
        """Kill a process, and keep it down until `bring_up`."""
        self.machines[name].outages += 1
        self.kill(name)

    def bring_up(self, name):
        self.machines[name].outages -= 1
        self.start(name)

    # Directories

    def suffer(self, side, fate):
        """The directories and the metadata vouch for each other: if one side is put back, the other must be intact."""
        self._suffered[side].add(fate)
        if all(self._suffered.values()) and any("put back" in each for each in self._suffered.values()):
            self.end_promises()

    @property
    def may_have_gone_back(self):
        """Whether a directory or the metadata was put back, or the metadata was rebuilt without some nodes."""
        return self._was_rebuilt_in_part or any("put back" in fates for fates in self._suffered.values())

    def end_promises(self):
        """From now on, data may go back. The advice must still lead to a ready cluster with equal replicas."""
        if not self.is_strict and not self.history.is_void:
            note("NO PROMISE")
            self.history.is_void = True

    def save_directory(self, name):
        """Take a snapshot of a data directory, and return it."""
        path = SPARE / f"{name}-{next(scheduler.serial)}"
        shutil.copytree(self.machines[name].directory, path)
        return path, self.copies.held_by(name)

    def replace_directory(self, name, saved=None):
        """Kill a process, and give it another directory; by default none. Returns the one that it had."""
        machine, path = self.machines[name], SPARE / f"{name}-{next(scheduler.serial)}"
        self.kill(name)
        machine.disk.settle()
        if machine.directory.exists():
            os.rename(machine.directory, path)
        if saved is not None and saved[0].exists():
            os.rename(saved[0], machine.directory)
        return path, self.copies.exchange(name, saved[1] if saved else set())

    def wipe(self, name):
        """Lose the data of a node."""
        self.copies.lose(name, whole_disk=True)
        self.replace_directory(name)

    def lose_metadata(self):
        self.metadata_lost = True
        self.suffer("metadata", "lost")
        for name in self.metas:
            self.kill(name)
        self.replace_directory(self.store_host)

    def is_wiped_out(self):
        """Whether the metadata and all its copies are lost. Only a new cluster and a backup help then."""
        return self.metadata_lost and not any(ROOT.glob(f"*/{TOPOLOGY_FILE}"))

    def saved_revision(self):
        """Return the last revision of the metadata that is in the directory of a node."""
        saved = [read_topology(ROOT / name) for name in self.nodes]
        return max((each.view().revision for each in saved if each), default=0)

    def rebuild(self, accepted=()):
        """Stop the cluster, run `meta rebuild`, and start the cluster."""
        self.progress.on_rebuild()
        self._was_rebuilt_in_part |= bool(accepted)
        for name in self.machines:
            self.kill(name)
        if self.shape.etcd and any(ROOT.glob(f"*/{TOPOLOGY_FILE}")):  # the manual has it emptied first
            self.lose_metadata()
        known_revision = self.saved_revision()
        try:
            with patch("asyncio.run", lambda job: job.close()):
                report = meta_rebuild.rebuild(str(ROOT), accepted)
            self.metadata_lost = False
            self.history.allow_revivals(known_revision)
            self.topology = Topology()
            note(f"REBUILT {report}")
            return report
        finally:
            for name in self.machines:
                self.start(name)

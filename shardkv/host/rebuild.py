"""`host rebuild-metadata`: sets etcd up again, and fills it from the directories of the nodes on all machines.

The command runs on every machine at once, since nothing else there may change services. When all have met, the first
peer takes them through the steps, and each step ends everywhere before the next begins.

Invariants: no member of the new etcd starts while an old one runs. No metadata process starts, even at a reboot, before
the new etcd is filled: it would create another cluster. Nothing is deleted, and an interrupted run can be repeated.
"""

import os
import queue
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from shardkv.errors import DeadlineExceeded, InvalidArgument, LaunchError, ShardKVError, UnavailableError
from shardkv.host import files, layout, services
from shardkv.host.checks import bind_address, etcd_version, listens
from shardkv.host.disks import is_mounted
from shardkv.host.layout import DATA, ETC, ETCD_DATA, USER, HostRecord, unit_of, with_port
from shardkv.host.machine import Machine, is_owner, unit_property
from shardkv.host.maintenance import admin_of
from shardkv.host.members import Members, founder_addresses
from shardkv.host.rebuild_link import REBUILD_PORT, RebuildLink
from shardkv.host.rebuild_plan import Participant, absent_machines, check_needed, check_rebuild, founders_among
from shardkv.servers.config import load_config

STOPPED_FILE = f"{ETC}/rebuilding"
"""Exists while a rebuild has stopped the services of this machine."""
POLL_INTERVAL_S = 1.0


class Rebuilt(msgspec.Struct, frozen=True):
    """The outcome, which all machines report."""

    shards: int = 0
    lost: list[str] = []
    """The machines that took no part."""
    in_doubt: dict[str, list[int]] = {}
    """By node whose data is missing: the shards that are not served."""
    damaged: dict[str, str] = {}
    """By node that cannot start: the reason."""


class MetadataRebuild:
    """The part of this machine. `lost`: the addresses that the operator has named."""

    def __init__(self, machine: Machine, host: HostRecord, lost: list[str], timeout_s: float) -> None:
        self._machine, self._host, self._lost, self._timeout_s = machine, host, lost, timeout_s
        self._members, self._link = Members(Path(ETC)), RebuildLink(Path(ETC))
        self._metadata = load_config(layout.CONFIG_FILE).metadata
        # By name: this package must not import the node.
        self._offline = import_module("shardkv_node.offline.meta_rebuild")
        self._directories = _node_directories(host)
        self._machines = self._offline.machines_known_to(self._directories.values())
        self._outcomes: queue.Queue[Rebuilt | ShardKVError] = queue.Queue()
        self._is_led = False
        """Whether a leader has begun or refused. It may have seen all machines before this one has."""
        self._led_at = 0.0
        """When the leader last started a step here, or answered."""

    def run(self) -> Rebuilt:
        """Raises ShardKVError, OSError."""
        survey = self._members.survey(founder_addresses(self._host))
        if not self._describe().is_stopped:
            check_needed(survey.clocks, len(survey.members or self._host.founders), self._lost)
        steps: list[Any] = [
            self._stop,
            self._read_nodes,
            self._reset,
            self._start_etcd,
            self._note_filled,
            self._start,
            self._end,
        ]
        served = {step.__name__.lstrip("_"): partial(self._take_step, step) for step in steps}
        with self._link.serving(bind_address(self._host), served | {"describe": self._describe}):
            present = self._meet()
            leader = next(iter(founders_among(present)), self._host.address)
            if not self._is_led and leader == self._host.address:
                self._lead(present)
            elif not self._is_led:
                self._machine.report(f"{leader} leads the rebuild. If it is interrupted there, repeat it there.")
            outcome = self._wait_for_outcome(leader)
        if isinstance(outcome, ShardKVError):
            raise outcome
        if not (outcome.lost or outcome.in_doubt or outcome.damaged):
            self._machine.report("The metadata is rebuilt. Waiting for the cluster ...")
            with admin_of(self._host) as admin:
                admin.wait_ready(
                    ignore_full=True, timeout=self._timeout_s, on_wait=services.progress(self._machine.report)
                )
        return outcome

    def _meet(self) -> list[Participant]:
        """Wait until the command runs on all machines that are not lost. Raises DeadlineExceeded."""
        end, on_wait = time.monotonic() + self._timeout_s, services.progress(self._machine.report)
        while True:
            present, asked = {self._host.address: self._describe()}, set[str]()
            while addresses := {*absent_machines(present.values())} - asked:
                asked |= addresses
                with ThreadPoolExecutor(len(addresses)) as pool:
                    present |= {each.address: each for each in pool.map(self._ask, addresses) if each}
            lost = {address for each in present.values() for address in each.lost}
            awaited = [each for each in absent_machines(present.values()) if each not in lost or _has_services(each)]
            if not awaited or self._is_led:
                return [*present.values()]
            reason = f"the command does not answer on {', '.join(awaited)} (port {REBUILD_PORT})."
            hint = "Run it there too. Name a machine that is gone with --lost; none of its services may answer."
            if time.monotonic() > end:
                raise DeadlineExceeded(f"After {self._timeout_s:g} s, {reason}", hint=hint)
            on_wait(f"{reason} {hint}")
            time.sleep(POLL_INTERVAL_S)

    def _ask(self, address: str) -> Participant | None:
        try:
            return msgspec.convert(self._link.call(address, "describe"), Participant)
        except UnavailableError:
            return None

    def _take_step(self, step: Callable[..., object], *arguments: object) -> object:
        self._led_at = time.monotonic()
        return step(*arguments)

    def _wait_for_outcome(self, leader: str) -> Rebuilt | ShardKVError:
        """Raises DeadlineExceeded once the leader has been silent for the timeout. A whole rebuild may take longer."""
        self._led_at = time.monotonic()
        while True:
            with suppress(queue.Empty):
                return self._outcomes.get(timeout=POLL_INTERVAL_S)
            if time.monotonic() > self._led_at + self._timeout_s:
                raise DeadlineExceeded(
                    f"The rebuild is unfinished: {leader} leads it, but has not answered for {self._timeout_s:g} s.",
                    hint="Run `shardkv host rebuild-metadata` again on every machine. If that one is gone, add "
                    f"`--lost {leader}`.",
                )
            if leader != self._host.address and self._ask(leader) is not None:
                self._led_at = time.monotonic()

    def _lead(self, present: list[Participant]) -> None:
        """Take all machines through the steps, and send them the outcome."""
        founders = founders_among(present)

        def everywhere(step: str, *arguments: object) -> list[Any]:
            with ThreadPoolExecutor(len(present)) as pool:
                call = partial(self._link.call, timeout_s=self._timeout_s)
                calls = [pool.submit(call, each.address, step, *arguments) for each in present]
            return [each.result() for each in calls]

        outcome, problem, has_begun = Rebuilt(), "", False
        try:
            check_rebuild(present, self._members.survey(founders).clocks)
            has_begun = True
            everywhere("stop")
            rebuilt = self._offline.rebuild_from(everywhere("read_nodes"))  # if this fails, etcd stays as it is
            everywhere("reset", founders)
            everywhere("start_etcd")
            self._machine.will("write the metadata to etcd")
            store = f"etcds://{with_port(founders, layout.ETCD_PORT)}/default"
            self._offline.fill_new_etcd(rebuilt, store, self._metadata)
            everywhere("note_filled")  # once a machine has started, it is `host up` that starts the others
            everywhere("start")
            report = rebuilt.report
            damaged = report.damaged | dict.fromkeys(report.old_copies, "Its directory is an old copy.")
            outcome = Rebuilt(report.shards, absent_machines(present), report.missing, damaged)
        except ShardKVError as error:
            problem = str(error)
        self._end(msgspec.to_builtins(outcome), problem, has_begun=has_begun)
        with suppress(UnavailableError):  # a machine that has failed
            everywhere("end", outcome, problem, has_begun)

    # The steps, in their order

    def _describe(self) -> Participant:
        host = self._host
        return Participant(
            address=host.address,
            founders=host.founders,
            machines=self._machines,
            lost=self._lost,
            is_empty=is_etcd_empty(),
            is_stopped=os.path.exists(STOPPED_FILE) and unit_property("router", "UnitFileState") != "enabled",
        )

    def _stop(self) -> None:
        self._is_led = True
        self._machine.write(STOPPED_FILE, "To finish the rebuild, run `shardkv host rebuild-metadata` again.\n")
        self._machine.run("systemctl", "disable", *map(unit_of, self._host.ports))
        self._machine.run("systemctl", "stop", *map(unit_of, {**self._host.ports, **self._directories}))

    def _read_nodes(self) -> object:
        self._machine.report("  read the directories of the nodes")
        return self._offline.export_nodes(self._directories.values())

    def _reset(self, founders: dict[str, str]) -> None:
        machine = self._machine
        machine.write(layout.unfilled_file(), "Start no service until `shardkv host rebuild-metadata` has finished.\n")
        self._host = host = msgspec.structs.replace(self._host, founders=founders, is_replacement=False)
        machine.make_directory(DATA, 0o710 if host.old else 0o700, USER)
        if host.member:
            if os.path.exists(f"{ETCD_DATA}/member"):  # not the whole directory, which may be a mount point
                kept = f"{ETCD_DATA}.replaced-{int(time.time())}"
                machine.make_directory(kept, 0o700, USER)
                machine.run("mv", f"{ETCD_DATA}/member", kept)
            machine.make_directory(ETCD_DATA, 0o700, USER)
            machine.write(files.ETCD_FILE, files.etcd_variables(host, bind_address(host), etcd_version()))
        machine.write(layout.ADMIN_FILE, files.admin_variables(host))
        machine.record(host)

    def _start_etcd(self) -> None:
        if self._host.member:
            services.start(self._machine, self._host, ["etcd"])

    def _note_filled(self) -> None:
        self._machine.run("rm", "-f", layout.unfilled_file())

    def _start(self) -> None:
        host = self._host
        without_disk = host.node_services.keys() - self._directories.keys()
        services.enable(self._machine, without_disk)
        services.start(self._machine, host, [each for each in host.ports if each not in without_disk])
        services.restart(self._machine, [each for each in self._directories if each not in host.ports])
        self._machine.run("rm", "-f", STOPPED_FILE)

    def _end(self, outcome: object, problem: str, has_begun: bool) -> None:  # noqa: FBT001
        self._is_led = True
        if not problem:
            self._outcomes.put(msgspec.convert(outcome, Rebuilt))
        elif has_begun:
            self._outcomes.put(LaunchError(problem, hint="The rebuild is unfinished. Repeat it on every machine."))
        else:
            self._outcomes.put(InvalidArgument(problem))


def is_etcd_empty() -> bool:
    """Return whether this machine's member is proven to have no data. A disk that is not mounted only hides it."""
    if not (os.path.isdir(ETCD_DATA) or os.path.islink(ETCD_DATA)):
        return os.path.ismount(DATA) or any(Path(DATA).glob("*/node.json"))
    # etcd may have a disk of its own. The directory under that is root's.
    has_disk = os.path.exists(ETCD_DATA) and (os.path.ismount(ETCD_DATA) or is_owner(USER, ETCD_DATA))
    return has_disk and not os.path.exists(f"{ETCD_DATA}/member")


def _node_directories(host: HostRecord) -> dict[str, str]:
    """Return the directories by service, also for the unit shardkv-node@. Skip those whose disk is missing."""
    directories = {
        service: place.directory
        for service, place in host.node_services.items()
        if not place.disk or (is_mounted(host, place.disk) and os.path.isdir(place.directory))
    }
    for unit in Path(layout.unit_file("node")).parent.glob("*.wants/shardkv-node@*.service"):
        name = unit.stem.partition("@")[2]
        directories[f"node@{name}"] = f"{DATA}/{name}"
    return directories


def _has_services(address: str) -> bool:
    """Whether a machine that is named as lost still runs. Its nodes may have the newest data."""
    return any(listens(address, port) for port in (layout.ETCD_PEER_PORT, layout.META_PORT, layout.NODE_PORT))

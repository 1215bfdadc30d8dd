"""The steps of `shardkv host up`: look at the machine and the cluster, check, install, start, and wait.

Invariants: nothing changes before all checks have passed. After an interruption at any step, the same command finishes
the work. No data is deleted.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from shardkv.admin import Admin, Node
from shardkv.errors import InvalidArgument, LaunchError
from shardkv.host import files, layout
from shardkv.host.checks import bind_address, etcd_version, find_problems, is_own_address, move_command
from shardkv.host.credentials import PRIVATE, PUBLIC, credentials_for
from shardkv.host.join_file import SHARDS, JoinFile, new_join_file, read_join_file
from shardkv.host.layout import DATA, ETC, ETCD_DATA, HOST_FILE, USER, HostRecord, unit_of, with_port
from shardkv.host.machine import Machine, output_of, unit_property
from shardkv.host.members import FounderSurvey, Members
from shardkv.host.roles import Role, choose_role, moved_role
from shardkv.platform.data_directory import decode_state

PROGRESS_INTERVAL_S = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class HostUpRequest:
    """The arguments of the command, with addresses in canonical form."""

    address: str
    peers: list[str]
    join_file: Path | None
    """Required with `peers`."""
    shards: int | None
    replaces: str | None
    dry_run: bool
    timeout_s: float
    """How long to wait for the cluster; 0: not at all."""
    zone: str | None = None
    """None: keep the machine's zone, or that of the machine that it replaces; "": remove it."""


class Result(msgspec.Struct, kw_only=True):
    address: str
    node: str
    routers: str
    changes: list[str]
    problems: list[str]
    """What this machine lacks. If there are any, nothing was changed."""
    missing: list[str]
    """The founders that do not answer."""
    founders_changed: bool = False
    ready: bool = False
    zone: str = ""


def host_up(request: HostUpRequest, report: Callable[[str], object]) -> Result:
    """Set up this machine. `report` gets lines of progress. Raises ShardKVError."""
    try:
        with tempfile.TemporaryDirectory() as directory:
            return _Setup(request, report, Path(directory)).run()
    except OSError as error:
        hint = "Run the command with sudo." if os.geteuid() else "Correct that, and repeat the command."
        raise LaunchError(f"Cannot set up this machine: {error}.", hint=hint) from error


class _Setup:
    """One run. `private`: a directory for the credentials, which are needed before they may be installed."""

    def __init__(self, request: HostUpRequest, report: Callable[[str], object], private: Path) -> None:
        self._request, self._report, self._private = request, report, private
        self._machine = Machine(report, dry_run=request.dry_run)
        self._host, self._join = _starting_point(request)
        self._credentials = _credentials(self._join, request.address)
        for name, text in self._credentials.items():
            (private / name).touch(0o600)
            (private / name).write_text(text)
        self._members = Members(private)
        self._survey = FounderSurvey()

    def run(self) -> Result:
        request = self._request
        self._survey = survey = self._members.survey([*self._host.founders, *(self._join.peers if self._join else ())])
        directories = set(os.listdir(DATA) if os.path.isdir(DATA) else ())
        if self._host.address == request.address:
            role = choose_role(self._host, survey, self._nodes, directories, request.replaces)
        else:
            has_both = is_own_address(self._host.address)
            role = moved_role(self._host, request.address, survey, self._nodes, directories, has_both=has_both)
        if request.zone == "":  # even that comes before the zone of a replaced machine
            role = dataclasses.replace(role, host=msgspec.structs.replace(role.host, zone=request.zone))
        host, problems = role.host, find_problems(role.host, survey)
        if request.dry_run or not problems:
            host = self._enroll(role)
            self._start(host, self._install(host))
        result = Result(
            address=host.address,
            node=host.node,
            zone=host.zone,
            routers=with_port(dict.fromkeys([*host.founders, host.address]), layout.ROUTER_PORT),
            changes=self._machine.changes,
            problems=problems,
            missing=[each for each in host.founders if each != host.address and each not in survey.clocks],
            founders_changed=(role.adds_member or role.moved_member is not None) and request.replaces != host.address,
        )
        if request.timeout_s and not (request.dry_run or problems or result.missing):
            self._wait(host)
            result.ready = True
        return result

    def _admin(self) -> Admin:
        """Connect to the metadata processes, which answer even before a new cluster has routers."""
        addresses = with_port(self._survey.clocks, layout.META_PORT)
        return Admin(addresses, secret_file=str(self._private / "secret"), ca_file=str(self._private / "ca.pem"))

    def _nodes(self) -> list[Node]:
        with self._admin() as admin:
            return admin.nodes()

    def _enroll(self, role: Role) -> HostRecord:
        """Record the machine's place, here and in the cluster.

        The directory of etcd says that its member may start. So a replacement creates it after the member was added.
        """
        machine, host = self._machine, role.host
        if host.address != self._host.address:
            self._leave_address(role)
        self._save_join_file(host)
        if not host.node and machine.will("add a node to the cluster"):
            with self._admin() as admin:
                host = msgspec.structs.replace(host, node=admin.add_node(host=host.address).node)
        machine.add_user()
        machine.make_directory(ETC, 0o755)
        machine.make_directory(DATA, 0o700, USER)
        if role.adds_member:
            self._retire_etcd()
        elif host.member:
            machine.make_directory(ETCD_DATA, 0o700, USER)
        machine.write(HOST_FILE, _as_json(host))
        if role.adds_member:
            if machine.will(f"replace {host.member} among the members of etcd"):
                self._members.replace(list(self._survey.clocks), role.removed_member, host.address)
            machine.make_directory(ETCD_DATA, 0o700, USER)
        return host

    def _leave_address(self, role: Role) -> None:
        """Tell etcd first, while this member may still be a part of its majority.

        The services stop before any file changes, so that a repeated command starts them all again.
        """
        host = role.host
        if role.moved_member is not None and self._machine.will(f"give {host.member} the address {host.address}"):
            self._members.move(list(self._survey.clocks), role.moved_member, host.address)
        if installed := [unit_of(each) for each in host.roles if os.path.exists(layout.unit_file(each))]:
            self._machine.run("systemctl", "stop", *installed)

    def _save_join_file(self, host: HostRecord) -> None:
        """Create the join file, or update its founders."""
        join, path = self._join, self._request.join_file
        if join is None or path is None or len(host.founders) != len(join.peers):
            return
        is_outdated = join.peers != list(host.founders) and path.is_file() and not path.is_symlink()
        if not path.exists() or (is_outdated and os.access(path.parent, os.W_OK)):
            self._machine.write(path, _as_json(msgspec.structs.replace(join, peers=list(host.founders))), 0o600)

    def _retire_etcd(self) -> None:
        """Make sure that no earlier member starts here."""
        if os.path.exists(layout.unit_file("etcd")):
            self._machine.run("systemctl", "stop", unit_of("etcd"))
        if os.path.exists(ETCD_DATA):
            self._machine.run("mv", ETCD_DATA, f"{ETCD_DATA}.replaced-{int(time.time())}")

    def _install(self, host: HostRecord) -> list[str]:
        """Write all files, and return the roles whose units have changed."""
        machine, bind = self._machine, bind_address(host)
        for name in (*PRIVATE, *PUBLIC):
            machine.write(f"{ETC}/{name}", self._credentials[name], 0o640 if name in PRIVATE else 0o644)
        if not os.path.exists(layout.CONFIG_FILE):
            machine.write(layout.CONFIG_FILE, files.configuration(host))
        machine.write(layout.ADMIN_FILE, files.admin_variables(host))
        if host.member:
            machine.write(files.ETCD_FILE, files.etcd_variables(host, bind, etcd_version()))
        units = {role: files.unit(host, role, bind, shutil.which("etcd") or "etcd") for role in host.roles}
        return [role for role, text in units.items() if machine.write(layout.unit_file(role), text)]

    def _start(self, host: HostRecord, changed: list[str]) -> None:
        machine = self._machine
        changed = [role for role in host.roles if role in changed or unit_property(role, "NeedDaemonReload") == "yes"]
        if changed:
            machine.run("systemctl", "daemon-reload")
        if disabled := [role for role in host.roles if unit_property(role, "UnitFileState") != "enabled"]:
            machine.run("systemctl", "enable", *map(unit_of, disabled))
        due = [role for role in host.roles if role in changed or unit_property(role, "ActiveState") != "active"]
        if due:
            try:
                machine.run("systemctl", "restart", *map(unit_of, due))
            finally:
                if not machine.dry_run:
                    _check_running(host)

    def _wait(self, host: HostRecord) -> None:
        next_at, shown = time.monotonic() + PROGRESS_INTERVAL_S, ""

        def on_wait(reason: str) -> None:
            nonlocal next_at, shown
            if time.monotonic() >= next_at:
                _check_running(host)
                if reason != shown:
                    self._report(f"Waiting: {reason}")
                next_at, shown = time.monotonic() + PROGRESS_INTERVAL_S, reason

        with self._admin() as admin:
            admin.wait_ready(timeout=self._request.timeout_s, on_wait=on_wait)
            is_empty = any(node.name == host.node and not node.replicas for node in admin.nodes())
            if self._request.replaces and is_empty and self._machine.will("rebalance the cluster"):
                admin.rebalance()  # a repair has given the lost node's replicas to others
                admin.wait_ready(timeout=self._request.timeout_s, on_wait=on_wait)


def _check_running(host: HostRecord) -> None:
    """Raise LaunchError, with the end of its log, if a service has exited."""
    for role in host.roles:
        if unit_property(role, "SubState") in ("failed", "auto-restart"):
            log = output_of("journalctl", "--unit", unit_of(role), "--lines=8", "--output=cat")
            raise LaunchError(f"{unit_of(role)} has failed:\n{log}\n", hint="Correct that, and repeat the command.")


def _starting_point(request: HostUpRequest) -> tuple[HostRecord, JoinFile | None]:
    """Return the record of this machine, or a first draft of it, and the join file."""
    hint = f"Move {ETC} and the units shardkv-* away, and repeat the command with --join FILE."
    host = None
    if os.path.exists(HOST_FILE):
        host = decode_state(
            Path(HOST_FILE).read_bytes(), HOST_FILE, HostRecord, format_max=layout.HOST_FORMAT, hint=hint
        )
    path, join = request.join_file, None
    if path is not None and (path.exists() or not request.peers):
        join = read_join_file(path)
    elif request.peers and host is None:
        join = new_join_file(request.peers, request.shards or SHARDS)
    if host is None:
        if join is None:
            raise InvalidArgument(
                "This machine is not set up yet.", hint="Pass --peers on the first machine, and --join on the others."
            )
        if request.peers and {*request.peers} != {*join.peers}:
            raise InvalidArgument(
                f"{path} belongs to a cluster of {', '.join(join.peers)}.", hint="Move it away to create another one."
            )
        founders = {address: f"etcd-{number}" for number, address in enumerate(join.peers, 1)}
        host = HostRecord(cluster=join.cluster, shards=join.shards, address=request.address, founders=founders)
    _check_same(host, join, request)
    if request.zone is not None:
        host = msgspec.structs.replace(host, zone=request.zone)
    return host, join


def _check_same(host: HostRecord, join: JoinFile | None, request: HostUpRequest) -> None:
    """Raise InvalidArgument if the request contradicts what exists."""
    if join is not None and join.cluster != host.cluster:
        problem = f"This machine belongs to another cluster than {request.join_file}."
    elif host.address != request.address and (request.replaces != host.address or join is None):
        raise InvalidArgument(  # the new address needs new certificates, which only the join file can sign
            f"This machine was set up as {host.address}.",
            hint=f"To change its address and keep its data, run `{move_command(host.address, request.address)}`.",
        )
    elif request.peers and {*request.peers} != {*host.founders}:
        problem = f"The peers of this cluster are {', '.join(host.founders)}."
    elif request.shards not in (None, host.shards):
        problem = f"This cluster was created with {host.shards} shards."
    else:
        return
    raise InvalidArgument(
        problem, hint=f"Run `shardkv host up {host.address}`. To start over, see docs/several-machines.md."
    )


def _credentials(join: JoinFile | None, address: str) -> dict[str, str]:
    paths = [Path(ETC, name) for name in (*PRIVATE, *PUBLIC)]
    is_set_up = os.path.exists(HOST_FILE)
    present = {path.name: path.read_text(errors="replace") for path in paths if is_set_up and path.exists()}
    if join is not None:
        return credentials_for(join, [address], present)
    if missing := [path for path in paths if path.name not in present]:
        raise InvalidArgument(f"{missing[0]} is missing.", hint="Repeat the command with --join FILE.")
    return present


def _as_json(record: msgspec.Struct) -> str:
    return msgspec.json.format(msgspec.json.encode(record)).decode() + "\n"

"""The steps of `shardkv host up`: look at the machine and the cluster, check, install, start, and wait.

Invariants: nothing changes before all checks have passed. After an interruption at any step, the same command finishes
the work. No data is deleted, except by an adoption.
"""

import dataclasses
import os
import stat
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from shardkv.admin import Admin, Node
from shardkv.admin.switches import set_switch
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, UnavailableError
from shardkv.host import files, layout, services
from shardkv.host.adoption import Adoption
from shardkv.host.capacity import next_machine_node, unused_capacity, with_capacity, without_nodes
from shardkv.host.checks import bind_address, etcd_version, is_own_address, listens, machine_findings
from shardkv.host.credentials import PRIVATE, PUBLIC
from shardkv.host.disks import disk_problems, free_disks, nodes_on, with_new_mounts
from shardkv.host.file_checks import file_findings
from shardkv.host.findings import DATA_CHECK, HostFinding, as_warnings, obstacles
from shardkv.host.layout import DATA, ETC, ETCD_DATA, USER, HostRecord, with_port
from shardkv.host.link_checks import link_findings, other_machines
from shardkv.host.machine import Machine, installation_lock, record_text, system_errors
from shardkv.host.members import FounderSurvey, Members, founder_addresses
from shardkv.host.optional import changes
from shardkv.host.optional.checks import on_old_access
from shardkv.host.path_conflicts import forgotten_adoption, path_conflict_findings
from shardkv.host.request import HostUpRequest, own_credentials, provided_certificates, starting_point
from shardkv.host.roles import REBUILD_HINT, Role, choose_role, moved_role, nodes_at, processes_at
from shardkv.wire.hello import TlsError

REQUEST_TIMEOUT_S = 30.0
CHANGED_CA_HINT = (
    f"If the cluster has changed its CA, copy {ETC}/ca.pem from another machine. Put it into {ETC} here, with a "
    "cert.pem and a key.pem from that CA, and repeat the command."
)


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
    nodes: list[str] = []
    """All nodes of this machine. `node` is the first."""
    unused: list[str] = []
    """Sentences on the cores and disks that it leaves unused."""
    adoption_on: str = ""
    """The machine on which the command must run again to finish an adoption."""
    old_access: str = ""
    """The addresses at which an adopted cluster still has its old rules."""
    failures: list[str] = []
    """Why services of `host service` were not updated."""


def host_up(request: HostUpRequest, report: Callable[[str], object]) -> Result:
    """Set up this machine. `report` gets lines of progress. Raises ShardKVError."""
    with system_errors(), installation_lock(shared=True), tempfile.TemporaryDirectory() as directory:
        layout.check_not_rebuilding()
        return _Setup(request, report, Path(directory)).run()


def host_check(request: HostUpRequest) -> list[HostFinding]:
    """Run all checks for the machine as `host up` would leave it, and change nothing. Raises ShardKVError."""
    with system_errors(), tempfile.TemporaryDirectory() as directory:
        try:
            layout.check_not_rebuilding()
            return _Setup(request, lambda line: None, Path(directory)).check()
        except ShardKVError as error:
            host = layout.read_host()
            if host is None:
                raise
            # Its cause may well be among what the machine can check alone.
            own = [*machine_findings(host, FounderSurvey()), *file_findings(host, Path(ETC))]
            return [*own, HostFinding("cluster", str(error))]


class _Setup:
    """One run. `private`: a directory for the credentials, which are needed before they may be installed."""

    def __init__(self, request: HostUpRequest, report: Callable[[str], object], private: Path) -> None:
        self._request, self._report, self._private = request, report, private
        self._machine = Machine(report, dry_run=request.dry_run)
        self._host, self._join = starting_point(request)
        self._provided = provided_certificates(request, self._join)
        self._credentials = self._stage_credentials()
        self._members = Members(private)
        self._survey = FounderSurvey()
        self._known: set[str] | None = None
        """The names of the cluster's nodes, if they were needed and it has answered."""

    def _stage_credentials(self) -> dict[str, str]:
        addresses = [self._request.address, *(self._host.old.names if self._host.old else ())]
        credentials = own_credentials(self._join, addresses, self._provided)
        for name, text in credentials.items():
            (self._private / name).touch(0o600)
            (self._private / name).write_text(text)
        return credentials

    def _choose_role(self) -> Role:
        """This is a new machine's first contact with the cluster, whose CA or secret may have changed."""
        try:
            return self._role_in_cluster()
        except AuthError as error:
            if os.path.exists(layout.HOST_FILE):
                raise
            if not isinstance(error, TlsError):
                raise AuthError(
                    f"The join file {self._request.join_file} is outdated: the cluster has another secret.",
                    hint="Copy the join file from the machine where `host secret new` last ran.",
                ) from error
            if not self._provided:
                error.hint = CHANGED_CA_HINT
                raise
        self._provided = {}  # they may be left from something else
        self._credentials = self._stage_credentials()
        role = self._choose_role()
        self._report(f"Warning: {ETC}/ca.pem is not the cluster's CA. The join file's certificates take its place.")
        return role

    def _role_in_cluster(self) -> Role:
        request = self._request
        candidates = [*founder_addresses(self._host), *(self._join.peers if self._join else ())]
        self._survey = survey = self._members.survey(candidates)
        directories = set(os.listdir(DATA) if os.path.isdir(DATA) else ())
        directories |= {place.name for place in self._host.nodes if os.path.isdir(place.directory)}
        if self._host.address == request.address:
            role = choose_role(self._host, survey, self._nodes, directories, request.replaces)
        else:
            has_both = is_own_address(self._host.address)
            role = moved_role(self._host, request.address, survey, self._nodes, directories, has_both=has_both)
        if request.zone == "":  # even that comes before the zone of a replaced machine
            role = dataclasses.replace(role, host=msgspec.structs.replace(role.host, zone=request.zone))
        return dataclasses.replace(role, host=with_new_mounts(self._with_processes(role.host)))

    def _own_findings(self, host: HostRecord) -> list[HostFinding]:
        """Run the checks that concern only this machine."""
        with_data = [] if self._request.replaces == host.address else [place.name for place in self._host.nodes]
        return [
            *machine_findings(host, self._survey),
            *(HostFinding(DATA_CHECK, text) for text in disk_problems(host, with_data)),
            *path_conflict_findings(host),
            *(forgotten_adoption(host) if self._request.peers else ()),
            *file_findings(host, self._private, self._coming_bytes(host)),
        ]

    def _coming_bytes(self, host: HostRecord) -> int | None:
        """Return the size of the data that the machine is known to get; None if it is already in use."""
        if host.old is not None and host.is_prepared:
            return host.old.copy_bytes
        if self._host.node or self._join is None:
            return None
        return self._join.copy_bytes if self._join.copy_bytes and not self._has_metadata() else 0

    def check(self) -> list[HostFinding]:
        host, status = self._choose_role().host, None
        findings = self._own_findings(host)
        try:
            if self._has_metadata():
                with self._admin() as admin:
                    status = admin.status()
        except ShardKVError as error:
            findings.append(HostFinding("cluster", f"Only the ports of the peers were checked. {error}", stops=False))
        if is_own_address(host.address):
            findings += link_findings(host, other_machines(host, host.founders, status), self._private)
        return findings

    def _problems(self, host: HostRecord, missing: list[str]) -> list[str]:
        """Run the checks that concern this run, report their warnings, and return what stops it."""
        request, before = self._request, self._host
        findings = self._own_findings(host)
        if findings and host == before and not host.is_adopting:
            trial = Machine(lambda line: None, dry_run=True)
            services.start(trial, host, [*host.ports])
            if not trial.changes:  # a service meets these problems only when it starts
                findings = as_warnings(findings, ("config", "paths", "certificates"))
        has_new_ports = not before.node or host.address != before.address or host.ports.keys() - before.ports.keys()
        if (has_new_ports or host.is_prepared) and is_own_address(host.address):
            links = link_findings(host, other_machines(host, host.founders.keys() - missing), self._private)
            needs_links = request.replaces or (request.timeout_s and not missing)  # else they can be opened later
            findings += links if needs_links else as_warnings(links, ["ports"])
        return obstacles(findings, request.skipped_checks, self._report)

    def run(self) -> Result:
        request, role = self._request, self._choose_role()
        host, survey = role.host, self._survey
        for disk, point in host.disks.items():
            if point != disk and disk not in self._host.disks:
                self._report(f"Warning: {disk} is not a mount point. A later mount there would hide its data.")
        missing = [each for each in host.founders if each != host.address and each not in survey.clocks]
        problems = self._problems(host, missing)
        if request.dry_run or not problems:
            for name, is_on in request.switches.items():
                self._set_switch(host, name, is_on=is_on)
            host = self._enroll(role)
            self._install(host)
            host = self._start(host, missing)
        is_awaited = host.is_adopting or (host.origin == "adopted" and not self._has_metadata())
        result = Result(
            address=host.address,
            node=host.node,
            nodes=[place.name for place in host.places],
            unused=unused_capacity(host, request.capacity.cores, free_disks()),
            zone=host.zone,
            routers=with_port(dict.fromkeys([*host.founders, host.address]), host.port),
            changes=self._machine.changes,
            problems=problems,
            failures=self._machine.failures,
            missing=missing,
            adoption_on=next(iter(host.founders)) if is_awaited else "",
            old_access=str(host.old.access) if host.old else "",
            founders_changed=(role.adds_member or role.moved_member is not None) and request.replaces != host.address,
        )
        if request.timeout_s and not (request.dry_run or problems or missing or is_awaited):
            self._wait(host)
            result.ready = True
        return result

    def _start(self, host: HostRecord, missing: list[str]) -> HostRecord:
        """Start the services, and take an adoption as far as it can go."""
        due = ["etcd", "meta", *host.node_services] if host.is_adopting else [*host.ports]
        services.start(self._machine, host, due)
        if host.old is not None and host.is_adopting:
            if missing and host.old.stage == "prepared":
                if not self._request.dry_run:
                    return host
                self._report("Once the other machines are set up, the same command will:")
            host = Adoption(self._machine, host, self._request.timeout_s).run()
            if not self._request.dry_run:  # its options may have changed since the routers started
                services.start(self._machine, host, [*host.ports])
        self._settle(host)
        changes.refresh(self._machine, host, restarts_all=False)
        for service in on_old_access(host):
            self._report(f"The service {service.name} still uses the old access. To move it, run `{service.command}`.")
        return host

    def _admin(self, timeout_s: float = REQUEST_TIMEOUT_S) -> Admin:
        """Connect to the metadata processes, which answer even before a new cluster has routers."""
        addresses = with_port(self._survey.clocks, layout.META_PORT)
        secret_file, ca_file = str(self._private / "secret"), str(self._private / "ca.pem")
        return Admin(addresses, secret_file=secret_file, ca_file=ca_file, timeout=timeout_s)

    def _nodes(self) -> list[Node]:
        try:
            with self._admin() as admin:
                return admin.nodes()
        except UnavailableError as error:
            if 2 * len(self._survey.clocks) <= len(self._survey.members):
                error.hint = f"Start etcd on the other peers. {REBUILD_HINT}"
            raise

    def _has_metadata(self) -> bool:
        """Whether a metadata process listens. None does before the cluster exists."""
        return any(listens(address, layout.META_PORT) for address in self._survey.clocks)

    def _set_switch(self, host: HostRecord, name: str, *, is_on: bool) -> None:
        """Apply an option to a running cluster. A new one gets it from the join file. Raises InvalidArgument."""
        setting = f"{name}={str(is_on).lower()}"
        initial = host.settings.get("cluster", {}).get(name, False)
        if host.is_adopting:
            self._report(f"The adoption will set {setting}.")
        elif self._has_metadata():
            with self._admin() as admin:
                if getattr(admin.settings(), name) == is_on or self._machine.will(f"set {setting}"):
                    set_switch(admin, name, self._report, is_on=is_on)
        elif host.origin == "adopted" or is_on != initial:
            later = f"shardkv host up {host.address} --{'' if is_on else 'no-'}{name.replace('_', '-')}"
            raise InvalidArgument(
                f"{name} can be chosen only by the command that writes the join file, or while the cluster runs.",
                hint=f"Omit the option. Unless that command had it, run `{later}` once the cluster is ready.",
            )
        else:
            self._report(f"A new cluster starts with {setting}. If it exists already, repeat the command once it runs.")

    def _with_processes(self, host: HostRecord) -> HostRecord:
        """Return the record with the nodes and routers that the options ask for, or that the replaced machine had."""
        request, is_new = self._request, not self._host.node
        if not (request.capacity or request.replaces or host.is_sized):
            return host
        inherited: list[str] = []
        is_founding = host.member and not request.replaces
        if self._has_metadata() or (is_new and not is_founding):
            with self._admin() as admin:
                status = admin.status()
            self._known = {node.name for node in status.nodes}
            host = without_nodes(host, [node.name for node in status.nodes if node.wish == "removed"])
            if is_new:
                address = request.replaces or host.address
                inherited = [node.name for node in nodes_at(status.nodes, address)]
                routers = max(1, len(processes_at(status.processes, "router", address)))
                node = host.node or next_machine_node(host, self._known)
                host = msgspec.structs.replace(host, node=node, routers=routers)
        unplaced = [*dict.fromkeys([host.node, *inherited])] if is_new else []
        wanted = dataclasses.replace(request.capacity, found=nodes_on(request.capacity.disks))
        host = with_capacity(host, wanted, unplaced, self._known or ())
        return msgspec.structs.replace(host, first_nodes=len(host.places)) if self._known is None else host

    def _new_nodes(self, host: HostRecord) -> list[str]:
        return [place.name for place in host.places if self._known is not None and place.name not in self._known]

    def _add_nodes(self, host: HostRecord) -> None:
        """Tell the cluster of new nodes. It refuses a name that another machine has just taken."""
        new = self._new_nodes(host)
        if new and self._machine.will(f"add {', '.join(new)} to the cluster"):
            with self._admin() as admin:
                if not admin.status().placing:  # the first nodes of a cluster need no announcement
                    for name in new:
                        admin.add_node(name, host=host.address, rebalance=False)

    def _settle(self, host: HostRecord) -> None:
        """Forget the routers that this machine no longer has, and give its new nodes their share."""
        if self._known is None or self._machine.dry_run:
            return
        # The services have just restarted, so a slow machine gets all the time that the operator has granted.
        with self._admin(max(self._request.timeout_s, REQUEST_TIMEOUT_S)) as admin:
            status = admin.status()
            for address in {host.address, self._request.replaces or host.address}:
                for router in processes_at(status.processes, "router", address):
                    is_gone = router.name not in host.router_services.values() and router.state != "serving"
                    if is_gone and self._machine.will(f"forget {router.name}"):
                        admin.forget(router.name)
            waiting = [place.name for place in host.places if place.name in status.pinned_nodes]
            if waiting and self._machine.will("rebalance the cluster"):
                # One plan for all of them: a job for each would move copies on from the first to the next.
                for name in waiting:
                    admin.wait_joined(name, timeout=self._request.timeout_s or None)
                admin.rebalance()

    def _enroll(self, role: Role) -> HostRecord:
        """Record the machine's place, here and in the cluster.

        The directory of etcd says that its member may start. So a replacement creates it after the member was added.
        """
        machine, host = self._machine, role.host
        is_new = not self._host.node and self._known is not None
        gets_several = len(host.places) > 1 and (is_new or self._new_nodes(host))
        if gets_several and machine.will("set replace_on_same_host=false"):
            with self._admin() as admin:
                admin.change_settings(replace_on_same_host=False)
        if host.address != self._host.address:
            self._leave_address(role)
        self._save_join_file(host)
        if not host.node and machine.will("add a node to the cluster"):
            with self._admin() as admin:
                host = msgspec.structs.replace(host, node=admin.add_node(host=host.address).node)
        if not self._host.node:  # a repeated run finds these names by the machine's address
            self._add_nodes(host)
        machine.add_user()
        machine.make_directory(ETC, 0o755)
        # Adopted routers run as another user, and reach PEERS_FILE through the group.
        machine.make_directory(DATA, 0o710 if host.old else 0o700, USER)
        for directory in dict.fromkeys(os.path.dirname(place.directory) for place in host.places if place.disk):
            machine.make_directory(directory, 0o700, USER)
        for place in host.places:
            if place.disk:
                machine.make_directory(place.directory, 0o700, USER)
        if self._host.node:
            services.uninstall(machine, [each for each in self._host.ports if each not in host.ports])
        if role.adds_member:
            self._retire_etcd()
        elif host.member:
            machine.make_directory(ETCD_DATA, 0o700, USER)
        machine.record(host)
        if self._host.node:  # and these in its record
            self._add_nodes(host)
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
        services.stop(self._machine, host.ports)

    def _save_join_file(self, host: HostRecord) -> None:
        """Create the join file, or update its founders and the operator's own certificate, which gets renewed."""
        join, path = self._join, self._request.join_file
        if join is None or path is None or len(host.founders) != len(join.peers):
            return
        certificates = {name: self._credentials[name] for name in join.certificates}
        current = msgspec.structs.replace(join, peers=list(host.founders), certificates=certificates)
        is_outdated = join != current and path.is_file() and not path.is_symlink()
        if not path.exists() or (is_outdated and os.access(path.parent, os.W_OK)):
            self._machine.write(path, record_text(current), 0o600)

    def _retire_etcd(self) -> None:
        """Make sure that no earlier member starts here."""
        services.stop(self._machine, ["etcd"])
        if os.path.exists(ETCD_DATA):
            self._machine.run("mv", ETCD_DATA, f"{ETCD_DATA}.replaced-{int(time.time())}")

    def _install(self, host: HostRecord) -> None:
        """Write the credentials and the configuration."""
        machine, bind = self._machine, bind_address(host)
        is_first = not os.path.exists(layout.CONFIG_FILE)  # the services may be unable to read the operator's files
        if is_first and os.path.isdir(ETC) and not os.stat(ETC).st_mode & stat.S_IXOTH:
            machine.run("chmod", "755", ETC)
        for name in (*PRIVATE, *PUBLIC):
            mode = 0o640 if name in PRIVATE else 0o644
            machine.write(f"{ETC}/{name}", self._credentials[name], mode, always=is_first)
        if is_first:
            machine.write(layout.CONFIG_FILE, files.configuration(host))
        machine.write(layout.ADMIN_FILE, files.admin_variables(host))
        machine.write(files.NAME_FILE, files.name_variables(host))
        if host.member:
            machine.write(files.ETCD_FILE, files.etcd_variables(host, bind, etcd_version()))

    def _wait(self, host: HostRecord) -> None:
        on_wait = services.progress(self._report, host.ports)
        with self._admin() as admin:
            nodes = admin.wait_ready(ignore_full=True, timeout=self._request.timeout_s, on_wait=on_wait).nodes
            # A repair may have given the lost nodes' replicas to others.
            is_uneven = self._request.replaces and any(not node.replicas for node in nodes_at(nodes, host.address))
            is_last_founder = host.member and not (self._host.node or self._request.replaces)
            if is_last_founder and not host.origin and any(len(nodes_at(nodes, each)) > 1 for each in host.founders):
                # Only later founders had options, so the cluster was placed on the first three nodes.
                admin.change_settings(replace_on_same_host=False)
                is_uneven = True
            if is_uneven and self._machine.will("rebalance the cluster"):
                admin.rebalance()
                admin.wait_ready(ignore_full=True, timeout=self._request.timeout_s, on_wait=on_wait)

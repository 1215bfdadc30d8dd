"""The checks and `host uninstall`, on a machine whose files are in a temporary directory, without systemd."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from shardkv.admin import Admin, Behind, Keyspace, Node, Process, ReplicaStatus, Shard, Status
from shardkv.cli.admin.host import check
from shardkv.errors import AuthError, InvalidArgument, LaunchError, UnavailableError
from shardkv.host import (
    adoption_rollback,
    checks,
    file_checks,
    files,
    last_copies,
    layout,
    link_checks,
    maintenance,
    uninstall,
)
from shardkv.host.credentials import credentials_for
from shardkv.host.findings import HostFinding, obstacles
from shardkv.host.join_file import new_join_file
from shardkv.host.machine import Machine, installation_lock
from shardkv.host.members import FounderSurvey, Members
from shardkv.host.path_conflicts import forgotten_adoption, path_conflict_findings
from shardkv.host.request import starting_point
from shardkv.launcher import handover
from shardkv.launcher.state import ClusterFile, ClusterPaths, ProcessesFile, is_adopted, write_state
from shardkv.servers.metadata import sqlite_store
from shardkv.transport.port_states import port_states
from shardkv.transport.security.certificates import create_authority, issue
from shardkv.transport.serving.server import Server
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Dial, MetaPut, Op
from tests.deployment.host_records import HOST, A, B, C, adopting
from tests.worlds.cluster import shardkv
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import wired_cluster

JOIN = new_join_file([A, B, C])


def write(path, text=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """HOST, with a node that has not joined. systemctl does nothing, and no other machine answers."""
    stand_ins = {
        "unit_file": lambda service: f"{tmp_path}/units/shardkv-{service}.service",
        "as_user": lambda user, group: contextlib.nullcontext(),
        "admin_of": Mock(side_effect=UnavailableError("No answer.")),
        "listens": lambda address, port: False,
        "output_of": lambda *command: "",
        "_service_user": lambda: None,
    }
    for module in [module for name, module in sys.modules.items() if name.startswith("shardkv.host.")]:
        for name, value in [*vars(module).items()]:
            if isinstance(value, str) and value.startswith(("/etc/shardkv", "/var/lib/shardkv")):
                monkeypatch.setattr(module, name, f"{tmp_path}{value}")
            elif name in stand_ins:
                monkeypatch.setattr(module, name, stand_ins[name])

    def run(self, *command):
        if self.will(" ".join(command)) and command[0] != "systemctl":
            assert all(word.startswith(("-", str(tmp_path))) for word in command[1:])
            subprocess.run(command, check=True)

    monkeypatch.setattr(Machine, "run", run)
    monkeypatch.setattr(Members, "survey", lambda self, addresses: FounderSurvey())
    monkeypatch.setattr(uninstall, "os", Mock(path=os.path, geteuid=lambda: 0))
    for name, text in credentials_for(JOIN, [A], {}).items():
        write(f"{layout.ETC}/{name}", text)
    for path in (*map(layout.unit_file, HOST.ports), f"{layout.ETCD_DATA}/member/db", f"{layout.DATA}/own/store/LOCK"):
        write(path)
    write(layout.CONFIG_FILE, files.configuration(HOST))
    write(f"{layout.DATA}/own/node.json", '{"cluster_id": null}')
    Machine(print, dry_run=False).record(HOST)
    return Machine(print, dry_run=False)


def all_files(directory):
    return sorted(path.name for path in directory.rglob("*") if path.is_file())


def file_findings(copy_bytes=None):
    return [*file_checks.file_findings(HOST, Path(layout.ETC), copy_bytes)]


# Checks


def test_only_the_check_of_the_data_cannot_be_skipped():
    findings, warnings = [HostFinding("ports", "A."), HostFinding("data", "B."), HostFinding("room", "C.")], []
    assert obstacles(findings, ["ports", "data"], warnings.append) == ["B. (check: data)", "C. (check: room)"]
    assert warnings == ["Warning: A. (check: ports)"]


def test_a_typo_stops_a_restart_but_a_wrong_clock_does_not(machine, monkeypatch):
    monkeypatch.setattr(maintenance, "machine_findings", lambda host, survey: [HostFinding("clocks", "Wrong.")])
    maintenance.check_restart(machine, HOST, ())
    write(layout.CONFIG_FILE, '[node]\nmemroy_bytes = "1G"')
    with pytest.raises(InvalidArgument, match="memroy_bytes"):
        maintenance.check_restart(machine, HOST, ["room"])
    maintenance.check_restart(machine, HOST, ["config"])
    assert not machine.changes


def test_the_command_prints_the_findings(monkeypatch):
    monkeypatch.setattr("shardkv.cli.admin.host.host_check", lambda request: [HostFinding("ports", request.address)])
    assert f"Problem: {A}" in CliRunner().invoke(check, [A], catch_exceptions=False).output


def test_an_upgrade_leaves_unknown_keys_to_the_new_release(machine, monkeypatch, capsys):
    monkeypatch.setattr(maintenance, "machine_findings", lambda host, survey: [])
    write(layout.CONFIG_FILE, "[node]\nnewer_key = 1")
    maintenance.check_restart(machine, HOST, (), installs=True)
    assert "newer_key" in capsys.readouterr().out
    with pytest.raises(InvalidArgument, match="Nothing was restarted"):
        maintenance.check_restart(machine, HOST, ())


def test_a_restart_starts_its_own_stopped_node_before_it_waits(machine, monkeypatch):
    admin = Mock(**{"wait_safe.side_effect": InterruptedError})
    monkeypatch.setattr(maintenance, "admin_of", lambda host: contextlib.nullcontext(admin))
    monkeypatch.setattr(maintenance.services, "is_active", lambda service: service != "node")
    with pytest.raises(InterruptedError):
        maintenance.wait_until_spare(machine, HOST, 1)
    assert machine.changes == ["systemctl start shardkv-node.service"]


@pytest.mark.parametrize(
    ("name", "days", "text", "stops"),
    [(A, 19.5, "within 20 days", False), (A, -1, "has expired", True), (B, 99, "would refuse", True)],
)
def test_certificates(machine, name, days, text, stops):
    assert not file_findings()
    paths = Path(layout.ETC, "etcd-cert.pem"), Path(layout.ETC, "etcd-key.pem")
    issue(JOIN.etcd_ca, [name], days=days).write(*paths)
    (finding,) = file_findings()
    assert text in finding.text and finding.stops == stops
    write(paths[1], JOIN.ca.key)
    assert "not the key" in file_findings()[0].text


def test_little_room_stops_only_a_machine_that_is_to_get_data(machine, monkeypatch):
    monkeypatch.setattr(file_checks.shutil, "disk_usage", lambda path: Mock(free=1 << 30))
    assert not file_findings(700 << 20) and file_findings(800 << 20)[0].stops
    monkeypatch.setattr(file_checks.shutil, "disk_usage", lambda path: Mock(free=1 << 20))
    assert file_findings(0)[0].stops and not file_findings()[0].stops


def test_data_of_another_user_is_named(machine, monkeypatch):
    Path(layout.DATA, "own/store").chmod(0o755)
    for other in (False, True):
        monkeypatch.setattr(file_checks, "_service_user", Mock(return_value=Mock(pw_uid=os.getuid() + other)))
        assert (f"chown -R shardkv: {layout.DATA}/own`" in str(file_findings())) == other


@pytest.mark.parametrize(("running", "is_refused"), [("3.5.0", True), ("3.4.0", False), ("not_decided", False)])
def test_an_older_etcd_cannot_join(monkeypatch, running, is_refused):
    reply = f'{{"etcdserver":"3.5.9","etcdcluster":"{running}"}}'.encode()
    version = Members.cluster_version(Mock(**{"_request.side_effect": [OSError(), (reply, None)]}), "ab")
    monkeypatch.setattr(checks.shutil, "which", str)
    monkeypatch.setattr(checks, "etcd_version", lambda: (3, 4))
    assert ("Install etcd 3.5" in str([*checks._etcd_problems(version)])) == is_refused


async def test_another_machine_connects_back(monkeypatch):
    secret = b"s" * 32
    server = Server(Mock(), me=lambda: Identity("node", "other", secret=secret))
    port = await server.listen(A, 0)
    monkeypatch.setattr(link_checks, "NODE_PORT", port)
    owner = Identity("client", "host", secret=secret)
    with socket.socket() as unused:
        unused.bind((A, 0))
        closed = unused.getsockname()[1]
        assert await port_states(A, [port, closed]) == ["open", "refused"]
        assert not await link_checks._check_link(HOST, {port: "open", closed: "refused"}, A, [port, closed], owner)
        (finding,) = await link_checks._check_link(HOST, {port: "open", closed: "open"}, A, [port], owner)
        assert finding.stops and f": {closed}. Allow" in finding.text
        assert not (await link_checks._check_link(HOST, {}, A, [closed], owner))[0].stops
    stranger, node = Mock(return_value=Identity("client", "stranger")), Identity("node", "")
    for _ in range(2):
        with pytest.raises(AuthError):
            await call_once(node, f"{A}:{port}", Op.DIAL, Dial(A, [port]), me=stranger, timeout_s=30)
        secret = None
    await server.drain(grace_s=0)


@pytest.mark.parametrize(
    ("place", "is_of_service", "is_refused"),
    [("old", True, False), ("old", False, True), ("", True, True), ("etcd/old", True, True), ("../old", False, False)],
)
def test_an_adoption_takes_no_directory_of_the_old_cluster(machine, monkeypatch, place, is_of_service, is_refused):
    monkeypatch.setattr("shardkv.host.path_conflicts.is_owner", lambda user, path: is_of_service)
    assert [each.check for each in path_conflict_findings(adopting(Path(layout.DATA, place)))] == ["data"] * is_refused


def test_a_cluster_is_noticed_without_adopt(machine):
    os.unlink(layout.HOST_FILE)
    assert not [*path_conflict_findings(HOST)]
    write(f"{layout.DATA}/meta/meta.sqlite3")
    assert [*path_conflict_findings(HOST)]


def test_a_forgotten_adoption_is_named_with_the_way_back(machine, monkeypatch):
    with pytest.raises(InvalidArgument, match="host uninstall"):
        starting_point(Mock(adopts="/srv/shardkv-data"))
    os.unlink(layout.HOST_FILE)
    assert not [*forgotten_adoption(HOST)]
    monkeypatch.setattr("shardkv.host.path_conflicts.listens", lambda address, port: port == HOST.port)
    assert not [*forgotten_adoption(replace(HOST, origin="adopted"))]
    (finding,) = forgotten_adoption(HOST)
    assert "--adopt" in finding.text and not finding.stops


def test_a_service_never_creates_a_cluster(tmp_path):
    done = subprocess.run(
        shardkv("cluster", "up", "--existing", "--port", "0"),
        cwd=tmp_path,
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert b"no cluster in" in done.stderr and not [*tmp_path.iterdir()]


# Uninstalling


def test_only_what_host_up_has_created_is_deleted(machine, tmp_path):
    for path in (f"{layout.ETC}/backup.key", f"{layout.DATA}/other/rows", f"{layout.DATA}/own/store.damaged/lost"):
        write(path)
    write(layout.unit_file("follow"))
    write(layout.CONFIG_FILE, "# edited")
    issue(create_authority("company"), [A]).write(Path(layout.ETC, "cert.pem"), Path(layout.ETC, "key.pem"))
    before = all_files(tmp_path)
    planned = uninstall.uninstall(Machine(print, dry_run=True), delete_last_copy=False)
    with installation_lock(shared=True), pytest.raises(LaunchError, match="Another"):
        uninstall.uninstall(machine, delete_last_copy=False)
    assert all_files(tmp_path) == before
    done = uninstall.uninstall(machine, delete_last_copy=False)
    renamed = [f"{name}.removed" for name in ("ca.pem", "cert.pem", "key.pem", "shardkv.toml")]
    assert all_files(tmp_path) == sorted(["backup.key", "lost", "rows", "shardkv-follow.service", *renamed])
    assert done.changes == planned.changes and len(done.kept) == 8
    assert not uninstall.uninstall(machine, delete_last_copy=False).address


@pytest.mark.parametrize("identity", ['{"cluster_id": "1"}', "damaged"])
def test_data_stays_while_the_cluster_does_not_answer(machine, tmp_path, identity):
    write(f"{layout.DATA}/own/node.json", identity)
    with pytest.raises(InvalidArgument, match="last copy"):
        uninstall.uninstall(machine, delete_last_copy=False)
    assert not machine.changes
    uninstall.uninstall(machine, delete_last_copy=True)
    assert not all_files(tmp_path)


def test_data_stays_if_the_other_machines_stop_at_the_same_time(machine, monkeypatch, tmp_path):
    monkeypatch.setattr(uninstall, "why_needed", lambda host: "Gone." if machine.changes else "")
    monkeypatch.setattr(uninstall, "SETTLE_S", 0)
    monkeypatch.setattr(uninstall.services, "is_active", lambda service: True)
    before = all_files(tmp_path)
    with pytest.raises(InvalidArgument, match="Gone"):
        uninstall.uninstall(machine, delete_last_copy=False)
    assert all_files(tmp_path) == before and machine.changes[-1].startswith("systemctl start")


def test_a_member_of_etcd_stays_although_its_node_has_no_data(machine, monkeypatch):
    """As in an adoption whose metadata has just moved there."""
    monkeypatch.setattr(last_copies, "listens", lambda address, port: address == B)
    with pytest.raises(InvalidArgument, match="data of etcd-1"):
        uninstall.uninstall(machine, delete_last_copy=False)
    assert not machine.changes


@pytest.mark.long
def test_a_machine_that_returns_keeps_what_the_cluster_has_given_up(machine, monkeypatch, tmp_path):
    with wired_cluster(tmp_path, partition="hash", nodes=2, routers=1) as world, Admin(world.addresses) as admin:
        monkeypatch.setattr(last_copies, "admin_of", lambda host: contextlib.nullcontext(admin))
        machine.record(replace(HOST, address="127.0.0.4", node="node-2"))
        world.kill("node-2")
        kept = (tmp_path / "node-2").rename(Path(layout.DATA, "node-2"))
        until(lambda: admin.nodes()[1].state == "not answering")
        admin.wait_job(admin.remove_node("node-2", force=True, accept_data_loss="node-2").id)
        with pytest.raises(InvalidArgument, match="forget-loss default"):
            uninstall.uninstall(machine, delete_last_copy=False)
        assert (kept / "store").exists()
        admin.forget_loss("default")
        uninstall.uninstall(machine, delete_last_copy=False)
        assert not (kept / "store").exists()


def test_which_copies_count():
    def verdict(*, answering=("own", "b"), in_sync=True, behind=(), kept=(), third="serving", host=B, **other):
        nodes = [Node("own", "serving", "active", A, kept=kept), Node("b", "serving", "active", host, **other)]
        members = [Process("", "etcd", "", third if each == C else "serving", host=each) for each in (A, B, C)]
        status = Status("1", 1, nodes, [Keyspace("k", "hash", "serving", 1, behind=behind)], [], processes=members)
        replicas = [ReplicaStatus("own", in_sync=True), ReplicaStatus("b", in_sync)]
        return last_copies.verdict(
            HOST, status, [Shard(7, "k", "hash", 0, None, "own", 1, replicas=replicas)], answering
        )

    assert verdict() == verdict(kept=[7]) == ""
    faults = {"answering": ["own"], "in_sync": False, "behind": [Behind("b", 1)], "missing": [7], "damaged": [7]}
    for name, value in (faults | {"host": A}).items():
        assert "1 shard of k" in verdict(**{name: value}), name
    assert "does not know" in verdict(kept=[8])
    assert "majority" in verdict(third="not answering")
    assert "outdated" in last_copies.verdict(HOST, Status("1", 1, [], [], [], store_problem="No majority."), [], [])


async def stored_keys(directory, new=()):
    async with contextlib.aclosing(sqlite_store.SqliteStore(directory)) as store:
        await store.txn([], [MetaPut(key, b"1") for key in new])
        return [entry.key for entry in (await store.read("")).entries]


@pytest.mark.parametrize(
    ("stage", "store", "etcd_is_empty", "returns"),
    [
        ("processes", "open", None, True),
        ("metadata", "retired", True, True),
        ("metadata", "retired", False, False),
        ("metadata", "retired", UnavailableError("No majority."), False),
        ("metadata", "emptied", True, False),
        ("data", "emptied", True, False),
    ],
)
def test_an_adoption_goes_back_while_its_metadata_is_the_only_one(
    machine, monkeypatch, stage, store, etcd_is_empty, returns
):
    paths = ClusterPaths(f"{layout.DATA}/shardkv-data")
    meta = paths.data_of("meta")
    meta.mkdir(parents=True)
    write_state(paths.cluster_file, ClusterFile(nodes=1, partition="hash", shards=1, split_at=[], port=1))
    write_state(paths.processes_file, ProcessesFile(bind="before", processes=[]))
    asyncio.run(stored_keys(meta, ["cluster", "routers/router-1-2"]))
    handover.mark_adopted(paths)
    handover.release(paths, ["meta"])
    write_state(paths.processes_file, ProcessesFile(bind="after", processes=[]))
    if store != "open":
        sqlite_store.retire(meta)
    if store == "emptied":
        sqlite_store.empty_retired(meta)
    Machine(print, dry_run=False).record(adopting(paths.directory, stage))
    monkeypatch.setattr(adoption_rollback, "_cancel_copy", AsyncMock(side_effect=[etcd_is_empty]))
    if returns:
        assert "cluster up --existing" in uninstall.uninstall(machine, delete_last_copy=False).next_steps[0]
        assert asyncio.run(stored_keys(meta)) == ["cluster"]
        assert "before" in paths.processes_file.read_text() and not paths.released.exists()
    else:
        with pytest.raises(InvalidArgument, match=f"host up {A}"):
            uninstall.uninstall(machine, delete_last_copy=False)
        assert not machine.changes and sqlite_store.retirement(meta) == store
    assert is_adopted(paths.cluster_file) != returns

"""When `host rebuild-metadata` may begin, and who may call its steps."""

import os
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from shardkv.errors import DeadlineExceeded, InvalidArgument, UnavailableError
from shardkv.host import files, layout, maintenance, rebuild, up
from shardkv.host.credentials import credentials_for
from shardkv.host.files import configuration
from shardkv.host.join_file import new_join_file
from shardkv.host.layout import HostRecord
from shardkv.host.machine import Machine
from shardkv.host.members import FounderSurvey, Member
from shardkv.host.rebuild_link import RebuildLink
from shardkv.host.rebuild_plan import Participant, absent_machines, check_rebuild, founders_among
from shardkv.host.roles import choose_role
from shardkv.servers.config import load_config
from tests.worlds.cluster import free_port

FOUNDERS = {"a": "etcd-1", "b": "etcd-2", "c": "etcd-3"}


def at(address, **fields):
    return Participant(**{"address": address, "founders": FOUNDERS, "machines": [], **fields})


@pytest.mark.parametrize("proof", [{"is_empty": True}, {"lost": ["c"]}, {"is_stopped": True}])
def test_each_missing_member_must_be_empty_or_named(proof):
    others = [at("a"), at("b", is_empty=True)]
    with pytest.raises(InvalidArgument, match="rebuild-metadata --lost c`"):
        check_rebuild([*others, at("c")], answering="a")
    check_rebuild([*others, at("c", **proof)], answering="a")


def test_a_disk_that_is_not_mounted_proves_no_member_empty(tmp_path, monkeypatch):
    etcd, of_service = tmp_path / "etcd", set()
    monkeypatch.setattr(rebuild, "DATA", str(tmp_path))
    monkeypatch.setattr(rebuild, "ETCD_DATA", str(etcd))
    monkeypatch.setattr(rebuild, "is_owner", lambda user, path: path in of_service)
    assert not rebuild.is_etcd_empty()
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node-1/node.json").touch()
    assert rebuild.is_etcd_empty()
    etcd.symlink_to(tmp_path / "disk")
    assert not rebuild.is_etcd_empty()
    (tmp_path / "disk").mkdir()
    assert not rebuild.is_etcd_empty()
    of_service.add(str(etcd))
    assert rebuild.is_etcd_empty()
    (etcd / "member").mkdir()
    assert not rebuild.is_etcd_empty()


def test_a_majority_is_given_up_only_by_name():
    with pytest.raises(InvalidArgument, match="most members"):
        check_rebuild([at("a"), at("b"), at("c", is_empty=True)], answering="ab")
    check_rebuild([at("a", lost=["a", "b"]), at("b"), at("c")], answering="abc")


def test_machines_without_etcd_are_awaited_but_replaced_peers_are_not():
    present = [at("e", founders={"e": "etcd-2"}), at("a", machines=["d", "e"])]
    assert absent_machines(present) == ["c", "d"]
    assert [*founders_among([at("d"), *present])] == ["a", "e"]
    with pytest.raises(InvalidArgument, match="has replaced"):
        check_rebuild([*present, at("b")], answering="")


def test_a_step_needs_a_certificate_for_etcd(tmp_path):
    for name, text in credentials_for(new_join_file([]), [], {}).items():
        (tmp_path / name).write_text(text)
    port, calls = free_port(), []
    member = RebuildLink(tmp_path, port)
    for name in ("cert.pem", "key.pem"):
        (tmp_path / name).replace(tmp_path / f"etcd-{name}")
    with member.serving("127.0.0.1", {"note": calls.append}):
        member.call("127.0.0.1", "note", "member", timeout_s=60)
        with pytest.raises(UnavailableError):
            RebuildLink(tmp_path, port).call("127.0.0.1", "note", "other")
    assert calls == ["member"]


def test_a_peer_that_the_rebuild_has_left_out_is_replaced_by_a_peer(tmp_path):
    survey = FounderSurvey([Member(1, ["https://a:7380"], "etcd-1")], {"a": 0})
    role = choose_role(HostRecord(cluster="", shards=8, address="e", founders=FOUNDERS), survey, list, set(), "b")
    assert role.adds_member and role.host.founders == {"a": "etcd-1", "e": "etcd-2"}
    (tmp_path / "config").write_text(configuration(role.host))
    assert load_config(str(tmp_path / "config")).cluster.replicas == 3


class FilesOnly(Machine):
    """Writes and removes files, and runs no command."""

    make_directory = record = MagicMock()

    def run(self, *command):
        if command[:2] == ("rm", "-f"):
            os.remove(command[2])


@pytest.fixture
def rebuild_until(tmp_path, monkeypatch):
    """A function that runs a rebuild on one pretended machine, and interrupts it before a step."""
    host = HostRecord(cluster="", shards=8, address="a", founders={"a": "etcd-1"}, node="node-1")
    paths = {layout: ("ETC", "ADMIN_FILE"), files: ("ETCD_FILE",), rebuild: ("ETCD_DATA", "STOPPED_FILE")}
    for module, names in paths.items():
        for name in names:
            monkeypatch.setattr(module, name, str(tmp_path / name))
    os.mkdir(layout.ETC)
    for name in ("Members", "RebuildLink", "load_config", "import_module", "services", "check_needed", "check_rebuild"):
        monkeypatch.setattr(rebuild, name, MagicMock())
    for name in ("bind_address", "etcd_version", "unit_property"):
        monkeypatch.setattr(rebuild, name, lambda *arguments: "")
    monkeypatch.setattr(files, "etcd_variables", lambda *arguments: "")
    monkeypatch.setattr(maintenance, "read_host", lambda: host)
    monkeypatch.setattr(os, "geteuid", lambda: 0)

    def run(interrupted):
        def call(address, step, *arguments, timeout_s):
            if step == interrupted:
                raise KeyboardInterrupt
            return link.serving.call_args.args[1][step](*arguments)

        link = rebuild.RebuildLink.return_value
        link.call = call
        rebuild.import_module().fill_new_etcd.side_effect = KeyboardInterrupt if interrupted == "fill" else None
        with pytest.raises(KeyboardInterrupt):
            rebuild.MetadataRebuild(FilesOnly(print, dry_run=False), host, [], 1).run()

    return run


@pytest.mark.parametrize(
    ("interruptions", "is_empty"),
    [(["reset"], False), (["start_etcd"], True), (["fill"], True), (["fill", "reset"], True), (["start"], False)],
)
def test_no_command_starts_the_services_on_an_empty_etcd(rebuild_until, monkeypatch, interruptions, is_empty):
    monkeypatch.setattr(up, "_Setup", MagicMock())
    for step in interruptions:
        rebuild_until(step)
    for command in (lambda: up.host_up(MagicMock(), print), maintenance.own_record):
        if is_empty:
            with pytest.raises(InvalidArgument, match="shardkv host rebuild-metadata"):
                command()
        else:
            command()
    assert up._Setup.called != is_empty


@pytest.mark.parametrize("answers", [0, 20])
def test_a_machine_waits_for_the_leader_only_while_that_answers(rebuild_until, monkeypatch, answers):
    def ask(self, address):
        clock.now += 100
        return leader if clock.now <= 100 * answers else None

    clock, leader = SimpleNamespace(now=0), MagicMock()
    monkeypatch.setattr(rebuild, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(rebuild, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(rebuild, "founders_among", lambda present: {"leader": "etcd-1"})
    monkeypatch.setattr(rebuild.MetadataRebuild, "_meet", lambda self: [])
    monkeypatch.setattr(rebuild.MetadataRebuild, "_ask", ask)
    with pytest.raises(DeadlineExceeded, match=r"leader.*200 s.*--lost leader"):
        rebuild.MetadataRebuild(FilesOnly(print, dry_run=False), maintenance.read_host(), [], 200).run()
    assert clock.now == 100 * answers + 300

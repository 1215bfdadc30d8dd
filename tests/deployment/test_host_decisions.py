"""What `shardkv host up` makes of its input, and of the state of a cluster."""

import contextlib
import random
import re
import socket
import tomllib
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from shardkv.control.status.status import Node
from shardkv.errors import InvalidArgument, OutcomeUnknown, UnavailableError
from shardkv.host import checks, files, helm_hooks, layout, maintenance
from shardkv.host.credentials import credentials_for
from shardkv.host.join_file import new_join_file, parse_peers, read_join_file
from shardkv.host.layout import HostRecord, parse_host
from shardkv.host.members import FounderSurvey, Member, Members
from shardkv.host.roles import Role, choose_role, moved_role

FOUNDERS = {"a": "etcd-1", "b": "etcd-2", "c": "etcd-3"}
A, B, C = (Member(n, [f"https://{at}:7380"], f"etcd-{n}", ["url"]) for n, at in enumerate("abc", 1))
NODES = [
    Node("node-1", "serving", "active", address="a:7402"),
    Node("node-2", "not answering", "active", address="b:7402"),
    Node("node-4", "not answering", "active", address="d:7402"),
    Node("node-5", "not joined", "active", host="e"),
    Node("node-6", "serving", "active", address="f:7402"),
]


def new(address):
    return HostRecord(cluster="0" * 16, shards=8, address=address, founders=FOUNDERS)


def role_of(host, members=(A, B, C), *, directories=(), replaces=None):
    return choose_role(host, FounderSurvey(list(members), {"a": 0, "c": 0}), lambda: NODES, set(directories), replaces)


def test_what_a_new_machine_becomes():
    assert role_of(new("b"), []).host.node == "node-2"
    assert role_of(new("b"), [A, replace(B, client_urls=[]), C]) == Role(replace(new("b"), node="node-2"))
    assert role_of(new("b"), directories=["etcd"]) == Role(replace(new("b"), node="node-2"))
    assert role_of(new("x")) == Role(new("x"))
    assert role_of(new("e")).host.node == "node-5"
    assert role_of(new("x"), replaces="d") == Role(replace(new("x"), node="node-4"))


@pytest.mark.parametrize(("address", "old"), [("x", "b"), ("b", "b"), ("x", "d")])
def test_a_replacement_takes_the_zone_of_the_lost_machine(address, old):
    nodes, survey = [replace(node, zone="east") for node in NODES], FounderSurvey([A, B, C], {"a": 0, "c": 0})
    assert choose_role(new(address), survey, lambda: nodes, set(), old).host.zone == "east"
    assert choose_role(replace(new(address), zone="west"), survey, lambda: nodes, set(), old).host.zone == "west"


def test_only_the_processes_of_the_machine_belong_to_it(monkeypatch, tmp_path):
    monkeypatch.setattr(layout, "HOST_FILE", str(tmp_path / "host.json"))
    secret_file = tomllib.loads(files.configuration(new("a")))["cluster"]["secret_file"]
    assert not layout.belongs_to_host(secret_file)
    (tmp_path / "host.json").touch()
    assert layout.belongs_to_host(secret_file) and not layout.belongs_to_host("shardkv-data/secret")


def test_the_removal_of_another_machine_can_be_repeated(monkeypatch):
    admin, machine = Mock(), Mock()
    admin.status.return_value = Mock(nodes=[Node("node-4", "removed", "removed", address="d:7402")], processes=[])
    monkeypatch.setattr(maintenance, "admin_of", lambda _: contextlib.nullcontext(admin))
    maintenance.remove(machine, new("a"), "d")
    assert not machine.mock_calls and not admin.remove_host.called
    with pytest.raises(InvalidArgument, match="has no machine dd"):
        maintenance.remove(machine, new("a"), "dd")


def test_another_cluster_may_have_the_former_address_of_a_peer():
    def survey(addresses, foreign):
        def ask(address):
            if address == foreign:
                raise InvalidArgument("Another cluster.")
            return FounderSurvey([A, B, C], {address: 0})

        return Members.survey(Mock(_ask=ask), addresses)

    assert [*survey("xa", foreign="x").clocks] == ["a", "b", "c"]
    for addresses, foreign in (("a", "b"), ("x", "x")):
        with pytest.raises(InvalidArgument, match="Another cluster"):
            survey(addresses, foreign)


def test_the_hook_of_an_upgrade_outlasts_an_outage(monkeypatch):
    monkeypatch.setattr(helm_hooks, "POLL_INTERVAL_S", 0)
    admin = Mock(**{"status.side_effect": [UnavailableError("Down."), Mock(processes=[], nodes=[])]})
    helm_hooks.finish(admin, set(), set())
    assert admin.status.call_count == 2


@pytest.mark.parametrize("step", ["finish", "widen"])
def test_the_hook_keeps_copies_apart_although_the_new_nodes_already_have_shards(step):
    admin = Mock(**{"status.return_value": Mock(processes=[], nodes=[Mock(wish="active", replicas=1)])})
    helm_hooks.finish(admin, set(), set(), per_pod=2, step=step)
    assert admin.change_settings.called == (step == "widen")


def test_the_hook_repeats_a_rebalance_with_the_same_token(monkeypatch):
    monkeypatch.setattr(helm_hooks, "POLL_INTERVAL_S", 0)
    admin = Mock(**{"status.return_value": Mock(processes=[], nodes=[Mock(wish="active", replicas=0)])})
    admin.rebalance.side_effect = [OutcomeUnknown("No reply."), Mock()]
    helm_hooks.finish(admin, set(), set())
    first, second = (call.kwargs["token"] for call in admin.rebalance.call_args_list)
    assert first and first == second


def test_a_replacement_resumes_after_each_step():
    role = role_of(new("x"), replaces="b")
    assert (role.host.node, role.host.member, role.adds_member, role.removed_member) == ("node-2", "etcd-2", True, 2)
    assert role_of(role.host, replaces="b") == role
    added = [A, C, Member(9, ["https://x:7380"])]
    for members in ([A, C], added):
        assert role_of(role.host, members, replaces="b") == Role(role.host, adds_member=True)
    assert role_of(role.host, added, directories=["etcd"], replaces="b") == Role(role.host)


@pytest.mark.parametrize(
    ("host", "options", "message"),
    [
        (new("b"), {}, "data is missing"),
        (new("d"), {}, "data is missing"),
        (replace(new("b"), node="node-2"), {"members": []}, "etcd answers on none"),
        (new("x"), {"members": []}, "etcd answers on none"),
        (new("x"), {"replaces": "a"}, "still answers"),
        (new("x"), {"replaces": "f"}, "still answers"),
        (new("x"), {"replaces": "x"}, "no machine x"),
        (new("b"), {"replaces": "d"}, "cannot replace"),
        (replace(new("f"), node="node-6"), {"replaces": "b"}, "already runs node-6"),
        (replace(new("b"), node="node-2"), {"members": [A, C], "directories": ["etcd"]}, "was replaced"),
    ],
)
def test_refusals(host, options, message):
    with pytest.raises((InvalidArgument, UnavailableError), match=message):
        role_of(host, **options)


def moved(address="x", members=(A, B, C), *, old="b", node="node-2", directories=None, has_both=False):
    host, survey = replace(new(old), node=node), FounderSurvey(list(members), {"a": 0, "c": 0})
    return moved_role(host, address, survey, lambda: NODES, directories or {node, "etcd"}, has_both=has_both)


def test_a_machine_keeps_its_node_and_member_under_a_new_address():
    founders = {"a": "etcd-1", "x": "etcd-2", "c": "etcd-3"}
    role = Role(replace(new("x"), node="node-2", founders=founders), moved_member=2)
    members = [A, replace(B, peer_urls=["https://x:7380"]), C]
    assert moved() == moved(members=members) == role
    assert role_of(role.host, members, directories=["etcd"], replaces="b") == Role(role.host)
    assert moved(old="d", node="node-4") == Role(replace(new("x"), node="node-4"))
    assert moved(old="a", node="node-1", has_both=True).moved_member == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"directories": {"etcd"}}, "data is missing"),
        ({"directories": {"node-2"}}, "data is missing"),
        ({"members": []}, "etcd answers on none"),
        ({"members": [A, replace(B, peer_urls=["https://y:7380"]), C]}, "was replaced"),
        ({"old": "y", "node": "node-4"}, "was replaced"),
        ({"old": "a", "node": "node-1"}, "still answers"),
        ({"old": "f", "node": "node-6"}, "still answers"),
        ({"address": "c"}, "belongs to another machine"),
        ({"address": "d"}, "belongs to another machine"),
    ],
)
def test_refusals_of_a_new_address(options, message):
    with pytest.raises((InvalidArgument, UnavailableError), match=message):
        moved(**options)


def test_a_taken_port_and_a_wrong_clock_are_named(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(HostRecord, "ports", {"node": (port,)})
        monkeypatch.setattr(checks, "unit_property", lambda role, name: "0")
        host, survey = replace(new("127.0.0.1"), founders={}), FounderSurvey([], {"a": -30, "c": 0})
        found = " ".join(each.text for each in checks.machine_findings(host, survey))
    assert f"Port {port} is taken" in found
    assert re.findall(r"clock of (.*?) this", found) == ["a is 30 s behind"]


def test_addresses_are_canonical_and_need_no_quotes():
    assert parse_peers(["[FD00:0::1]", " Db1.Example.", "10.0.0.1"]) == ["fd00::1", "db1.example", "10.0.0.1"]
    for third in ("A", "", "0.0.0.0", "10.0.0.256", "c:7400", "fe80::1%eth0", "-c", "c\nd"):
        with pytest.raises(InvalidArgument):
            parse_peers(["a", "b", third])
    rng = random.Random(1)
    for _ in range(2000):
        with contextlib.suppress(InvalidArgument):
            host = parse_host("".join(rng.choices("aF01::..-[]% \n$'é", k=rng.randrange(7))))
            assert re.fullmatch(r"[a-z0-9:.-]+", host) and parse_host(host) == host


def test_a_damaged_join_file_is_refused_without_showing_its_secret(tmp_path):
    join, path, rng = new_join_file("abc"), tmp_path / "cluster.join", random.Random(2)
    data = msgspec.json.encode(join)
    path.write_bytes(data)
    assert read_join_file(path) == join
    path.write_text(data.decode(), "utf-16")
    assert read_join_file(path) == join
    assert join.secret not in repr(join)
    for _ in range(200):
        at = rng.randrange(len(data))
        path.write_bytes(data[:at] + rng.choice([b"", b"\0" + data[at:], b"\xff" + data[at:]]))
        with pytest.raises(InvalidArgument, match="not a valid join file") as raised:
            read_join_file(path)
        assert join.secret[:8] not in str(raised.value)
    path.write_text('{"format": 3}')
    with pytest.raises(InvalidArgument, match="has format 3"):
        read_join_file(path)


def test_files_of_format_1_are_read():
    golden = Path(__file__).parent / "golden"
    assert read_join_file(golden / "join-1.json").peers == ["a", "b", "c"]
    assert msgspec.json.decode((golden / "host-1.json").read_bytes(), type=HostRecord) == replace(
        new("b"), node="node-2", format=1
    )


def test_only_invalid_certificates_of_the_own_ca_are_replaced():
    join = new_join_file("abc")
    files = credentials_for(join, ["a"], {})
    assert credentials_for(join, ["a"], files) == files == credentials_for(new_join_file("abc"), ["a"], files)
    renewed = credentials_for(join, ["a"], files | {"cert.pem": ""})
    assert {name for name in files if files[name] != renewed[name]} == {"cert.pem", "key.pem"}

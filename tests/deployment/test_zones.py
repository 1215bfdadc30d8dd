"""Zones: how a process gets one, and what the loss of one costs."""

import json
import random
import re
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from shardkv.base.names import check_zone
from shardkv.errors import ConfigError, InvalidArgument
from shardkv.host import files, layout
from shardkv.host.layout import HostRecord
from shardkv.host.request import HostUpRequest, starting_point
from shardkv.servers.config import load_config
from tests.worlds.commands import forked_command
from tests.worlds.hosts import hosts_world
from tests.worlds.waiting import until

ZONES = {"host-1": "a", "host-2": "b", "host-3": "c", "host-4": "c", "host-5": "b", "host-6": "a"}
KEYS = [b"%d" % number for number in range(400)]
"""Some in each shard."""


def test_a_zone_needs_no_quotes():
    assert [check_zone(name) for name in ("eu-west-1a", "Rack_7.b", "")] == ["eu-west-1a", "Rack_7.b", ""]
    rng, accepted = random.Random(1), 0
    for _ in range(2000):
        name = "".join(rng.choices("aZ0._-% \n$'é", k=rng.randrange(1, 4))) * rng.choice([1, 64])
        try:
            check_zone(name)
        except InvalidArgument:
            continue
        accepted += 1
        assert re.fullmatch(r"[^\W_][\w.-]*", name, re.ASCII) and len(name) <= 63
    assert accepted > 100


@pytest.mark.parametrize("options", [{"cluster.zone": "a b"}, {"metadata.etcd_zones": {"etcd-1": "a b"}}])
def test_the_configuration_refuses_a_bad_zone(options):
    with pytest.raises(ConfigError, match="'a b' cannot name a zone"):
        load_config(None, options)


@pytest.mark.long
def test_the_commands_refuse_a_bad_zone(tmp_path):
    node = ["node", "run", "--name", "n", "--meta", "127.0.0.1:1", "--data-dir", str(tmp_path / "n")]
    for command in (node, ["host", "up", "127.0.0.1", "--dry-run"]):
        code, printed = forked_command(*command, "--zone", "a b")
        assert code == 2 and "'a b' cannot name a zone" in printed
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("given", "zone"), [(None, "old"), ("new", "new"), ("", "")])
def test_host_up_keeps_changes_or_removes_the_zone(tmp_path, monkeypatch, given, zone):
    known = HostRecord(cluster="c", shards=8, address="a", founders={"a": "etcd-1"}, node="node-1", zone="old")
    (tmp_path / "host.json").write_bytes(msgspec.json.encode(known))
    monkeypatch.setattr(layout, "HOST_FILE", str(tmp_path / "host.json"))
    request = HostUpRequest(
        address="a", peers=[], join_file=None, shards=None, replaces=None, dry_run=True, timeout_s=0, zone=given
    )
    host, _ = starting_point(request)
    for role in ("meta", "node", "router"):
        assert re.findall(r"--zone (\S+)", files.unit(host, role, "0.0.0.0", "etcd")) == ([zone] if zone else [])


def start_in_zones(world):
    for config in world.directory.glob("*/etc/shardkv/shardkv.toml"):
        text = re.sub(r"(?m)^(nodes|replicas) =.*\n", "", config.read_text())
        text = text.replace("lease_ms = 2_000", "lease_ms = 5_000")
        config.write_text(text.replace("[cluster]\n", f"[cluster]\nreplicas = 3\nnodes = {len(ZONES)}\n"))
    for name in world.etcds:
        world.start_etcd(name)
    for name in [*world.metas, *world.routers, *world.nodes]:
        world.start_unit(name, "--zone", ZONES[world.host_of(name)])
    world.wait_serving()


def wait_survived(admin):
    until(lambda: admin.status().zone_survival.loss == "survived", timeout_s=120, what="a cluster that survives")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_loss_of_any_zone_costs_only_a_failover(tmp_path):
    with hosts_world(tmp_path, hosts=6, etcds=3, metas=3, nodes=6, routers=(1, 2, 3)) as world:
        start_in_zones(world)
        with world.admin(timeout=30) as admin, world.client(timeout=60) as db, ThreadPoolExecutor(1) as pool:
            wait_survived(admin)
            assert "The cluster survives the loss of any one zone." in world.run("cluster", "status", check=False)
            zones = json.loads(world.run("cluster", "status", "--json", check=False))["cluster"]["zone_survival"][
                "zones"
            ]
            assert zones[0]["nodes"] == ["node-1", "node-6"]
            assert zones[0]["processes"] == ["meta-1", "router-1", "etcd-1"]
            db.put_many(dict.fromkeys(KEYS, b"0"))

            def count():
                """Any error of a call fails the test, and so does a write that is lost or applied twice."""
                return {db.incr(key) for key in KEYS[::4]}

            for round_number, zone in enumerate("abc"):
                hosts = [host for host in ZONES if ZONES[host] == zone]
                during = pool.submit(count)
                for host in hosts:
                    world.net.cut(host)
                assert during.result() == {2 * round_number + 1}
                assert count() == {2 * round_number + 2}
                assert None not in db.get_many(KEYS).values()
                survival = admin.status().zone_survival
                assert survival.loss == "not survived"
                assert [each.name for each in survival.zones if each.loss == "survived"] == [zone]
                for host in hosts:
                    world.net.mend(host)
                wait_survived(admin)

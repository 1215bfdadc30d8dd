"""The nodes, disks and routers of a machine, and the size of a new cluster."""

import asyncio
import contextlib
import json
import random
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from shardkv.errors import InvalidArgument
from shardkv.host import disks, files, layout
from shardkv.host.capacity import Capacity, next_machine_node, unused_capacity, with_capacity, without_nodes
from shardkv.host.join_file import read_join_file
from shardkv.host.layout import HostRecord
from shardkv.servers.metadata.founding import FOUNDING, Founding
from shardkv.servers.metadata.service import open_cluster
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv.topology.documents import ClusterDocument

GOLDEN = Path(__file__).parent / "golden"
HOST = msgspec.json.decode((GOLDEN / "host-1.json").read_bytes(), type=HostRecord)
TWO_DISKS = {"/a": "/a", "/b": "/b"}


def test_without_options_a_machine_only_says_what_it_leaves_unused():
    assert with_capacity(HOST, Capacity(cores=32), ["node-2"], ()) == HOST and not HOST.is_sized
    cores, free = unused_capacity(HOST, 32, ["/a"])
    assert "1 of 32 cores" in cores and "--nodes auto" in cores and "/a" in free


def test_auto_follows_the_cores():
    host = with_capacity(HOST, Capacity(nodes="auto", disks=TWO_DISKS, cores=32), ["node-2"], ())
    assert [place.disk for place in host.places] == ["/a", "/b"] * 4 and host.routers == 4
    assert all("--host b " in files.unit(host, service, "::", "etcd") for service in host.node_services)
    assert next_machine_node(host, ["node-1-1", "node-2"]) == "node-4"


def test_a_replacement_has_all_nodes_of_the_lost_machine():
    names = ["node-2", "node-2-3", "ssd"]
    assert [place.name for place in with_capacity(HOST, Capacity(), names, names).places] == names
    reinstalled = with_capacity(HOST, Capacity(disks=TWO_DISKS, found={"node-2": "/b"}), names, names)
    assert [place.disk for place in reinstalled.places] == ["/b", "/a", "/a"]
    with pytest.raises(InvalidArgument, match="has 3 nodes"):
        with_capacity(HOST, Capacity(nodes=2), names, names)


@pytest.mark.parametrize("seed", range(5))
def test_no_series_of_options_moves_a_node_or_leaves_a_disk_unused(seed):
    rng, host, taken = random.Random(seed), HOST, {HOST.node}
    for _ in range(30):
        before = host = without_nodes(host, rng.sample(sorted(taken), 1))
        wanted = Capacity(
            nodes=rng.choice([None, "auto", rng.randrange(1, 20)]),
            disks={f"/{name}": "/" for name in rng.sample("abcdef", rng.randrange(3))},
            routers=rng.choice([None, 1, 16]),
            cores=16,
        )
        with contextlib.suppress(InvalidArgument):
            host = with_capacity(host, wanted, [], taken)
            assert wanted.nodes in (None, "auto", len(host.places))
            assert wanted.disks.keys() <= {place.disk for place in host.places}
        assert host.places[: len(before.places)] == before.places
        assert not taken & {place.name for place in host.places[len(before.places) :]}
        ports = [port for each in host.ports.values() for port in each if port != host.port]
        assert len(ports) == len({*ports})
        taken |= {place.name for place in host.places}


def test_a_disk_must_be_mounted_as_fstab_or_the_record_says(tmp_path, monkeypatch):
    disk, fstab, mounts = tmp_path / "a disk", tmp_path / "fstab", tmp_path / "mounts"
    disk.mkdir()
    monkeypatch.setattr(disks, "FSTAB", fstab)
    monkeypatch.setattr(disks, "MOUNTS", mounts)
    host = with_capacity(HOST, Capacity(disks={str(disk): str(disk)}), ["node-2"], ())
    assert "not mounted" in next(disks.disk_problems(host, []))
    fstab.write_text(f"# a comment\n\nUUID=1 none swap\nUUID=2\t{tmp_path}/a\\040disk/ ext4 nofail\n")
    assert "not mounted" in next(disks.disk_problems(replace(host, disks={str(disk): "/"}), []))
    mounts.write_text(fstab.read_text())
    assert "data of node-2 is missing" in next(disks.disk_problems(host, ["node-2"]))
    (disk / "shardkv" / "node-2").mkdir(parents=True)
    assert not [*disks.disk_problems(host, ["node-2"])]

    # It began as a plain directory, whose files are still under the mount point.
    plain = replace(host, disks={str(disk): "/"})
    assert disks.with_new_mounts(plain) == host
    fstab.unlink()
    mounts.unlink()
    assert "not mounted" in next(disks.disk_problems(disks.with_new_mounts(host), []))


def test_a_directory_on_the_root_file_system_is_used_only_on_request(tmp_path, monkeypatch):
    monkeypatch.setattr(disks, "_may_enter", lambda directory: True)
    host = with_capacity(HOST, Capacity(disks={str(tmp_path): "/"}), ["node-2"], ())
    [problem] = disks.disk_problems(host, [])
    assert f"`mkdir {tmp_path}/shardkv`" in problem
    (tmp_path / "shardkv").mkdir()
    assert not [*disks.disk_problems(host, [])]


@pytest.mark.parametrize("text", ["", "/a\nUser=root", "/a\\", "/a "])
def test_a_path_that_a_unit_cannot_name_is_refused(text):
    with pytest.raises(InvalidArgument, match="systemd cannot use"):
        disks.parse_directory(text)


@pytest.mark.parametrize(("sizes_shards", "shards"), [(True, 72), (False, 8)])
async def test_a_new_cluster_is_sized_for_the_nodes_of_all_machines(tmp_path, sizes_shards, shards):
    requested = ClusterDocument("", 3, "hash", 8, [], replicas=3)
    parts = [
        Founding(name=f"m{nodes}", machines=3, own_nodes=nodes, sizes_shards=sizes_shards) for nodes in (4, 12, 20)
    ]
    async with contextlib.aclosing(SqliteStore(tmp_path)) as store:
        first, *others = await asyncio.gather(*(open_cluster(store, requested, part) for part in parts))
        assert (first.nodes_wanted, first.shards) == (36, shards) and others == [first, first]
        assert not (await store.read(FOUNDING)).entries


def test_stored_settings_lose_what_no_process_would_start_with(tmp_path, monkeypatch):
    stored = {"router": {"wire_v1": True}, "engine": {"level_multiplier": 10, "workers": 2, "block_bytes": 512}}
    for name in "join-2.json", "host-2.json":
        (tmp_path / name).write_text(json.dumps(json.loads((GOLDEN / name).read_text()) | {"settings": stored}))
    monkeypatch.setattr(layout, "HOST_FILE", str(tmp_path / "host-2.json"))
    for file in read_join_file(tmp_path / "join-2.json"), layout.read_host():
        assert file.settings == {"engine": {"workers": 1, "block_bytes": 512}}


def test_files_of_format_2_are_read():
    join = read_join_file(GOLDEN / "join-2.json")
    assert (join.origin, join.port, join.settings) == ("adopted", 7700, {"router": {"lua": True}})
    host = msgspec.json.decode((GOLDEN / "host-2.json").read_bytes(), type=HostRecord)
    assert [place.directory for place in host.places] == ["/a/shardkv/node-2-1", "/b/shardkv/node-2-2"]
    assert str(host.old.access) == "127.0.0.1:7700" and host.ports["router-2-2"] == (7700, 7382)

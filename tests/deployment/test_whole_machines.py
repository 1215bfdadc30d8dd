"""Machines with several nodes, disks and routers, under a real systemd."""

import re
import shutil
from collections import Counter

import pytest

from tests.deployment.founding import DISKS, admin_of, each_copy_moving_once, found, mount_disks, provide, up, user_of
from tests.deployment.load import checked_load
from tests.worlds.machines import machines_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

ODD_DISK = "/mnt/100% $odd"


def nodes_by_host(admin):
    return Counter(node.host for node in admin.nodes() if node.state == "serving")


def test_machines_grow_lose_a_disk_and_change_their_address(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3"]) as world:
        a, b, c, _ = world.net.addresses.values()
        world.boot("box-1")
        mount_disks(world, "box-1")
        up(world, "box-1", f"{a} --peers {a},{b},{c} {DISKS} --routers 2")
        shutil.copy(world.path("box-1", "/root/cluster.join"), tmp_path)
        provide(world, "box-2")
        up(world, "box-2", f"{b} --join cluster.join --nodes 2")
        provide(world, "box-3")
        assert "serves data on 1 of" in up(world, "box-3", f"{c} --join cluster.join")
        with admin_of(world, [a, c]) as admin, user_of(world, admin, [a, c]) as db, checked_load(db) as progress:
            assert len(admin.shards()) == 35 and not admin.jobs()
            assert not admin.settings().replace_on_same_host
            routers = {each.address for each in admin.wait_safe(timeout=60).processes if each.role == "router"}
            assert routers == {f"{a}:7381", f"{a}:7382", f"{b}:7400", f"{c}:7400"}
            assert "was already set up" in up(world, "box-1", a)

            world.run("box-3", f"mkdir -p '{ODD_DISK}'")
            world.run(
                "box-3",
                "mkdir /mnt/c && printf '[Mount]\\nWhat=/dev/c\\nWhere=/mnt/c' >/etc/systemd/system/mnt-c.mount",
            )
            assert "/mnt/c is not mounted" in up(world, "box-3", f"{c} --disk /mnt/c", code=2)
            for option in ("--dry-run", ""):
                refusal = up(world, "box-3", f"{c} --disk '{ODD_DISK}' {option}", code=2)
                assert "No disk is mounted" in refusal and not [*world.path("box-3", ODD_DISK).iterdir()]
            world.run("box-3", re.search("`(mkdir .*)`", refusal)[1])
            with each_copy_moving_once(admin):
                assert "not a mount point" in up(world, "box-3", f"{c} --nodes 3 --routers 2 --disk '{ODD_DISK}'")
            assert nodes_by_host(admin) == {a: 2, b: 2, c: 3}
            assert world.path("box-3", f"{ODD_DISK}/shardkv/node-3-3/node.json").exists()
            assert all(node.replicas for node in admin.nodes())

            world.power_off("box-1")
            world.boot("box-1")
            mount_disks(world, "box-1", "a")
            admin.wait_joined("node-1", timeout=120)
            for option in ("", "--replace"):
                assert "/mnt/b is not mounted" in up(world, "box-1", f"{a} {option}", code=2)
            assert "Nothing was restarted" in world.run("box-2", "shardkv host restart --timeout 2", None).stdout
            forced = world.run("box-1", "shardkv host restart --force", None).stdout
            assert "restart shardkv-etcd" in forced and "except the nodes in /mnt/b" in forced
            assert not [*world.path("box-1", "/mnt/b").iterdir()]
            world.run("box-1", "install -d -o shardkv /mnt/b/shardkv/node-1-2 && ! systemctl restart shardkv-node-1-2")
            assert not [*world.path("box-1", "/mnt/b/shardkv/node-1-2").iterdir()]
            mount_disks(world, "box-1", "b")
            until(lambda: nodes_by_host(admin)[a] == 2, timeout_s=120, what="the node of the late disk")

            world.run("box-1", "systemctl stop shardkv-node-1-2 && rm -r /mnt/b/shardkv")
            assert "--replace" in up(world, "box-1", a, code=2)
            assert "is ready" in up(world, "box-1", f"{a} --replace")

            new_b = world.net.renumber("box-2")
            assert "is ready" in up(world, "box-2", f"{new_b} --join cluster.join --replace {b}")
            progress()

            admin.wait_job(admin.remove_node("node-3").id, timeout=120)
            assert "with node-3-2, node-3-3." in up(world, "box-3", f"{c} --routers 1")
            assert nodes_by_host(admin) == {a: 2, new_b: 2, c: 2}
            assert "only be replaced" in world.run("box-3", "shardkv host remove", code=2).stdout

            # The machines see Python read-only, so pip gets a requirement that is already met.
            starts = {node.name: node.incarnation for node in admin.nodes()}
            assert "pip install" in world.run("box-1", "PIP_NO_INDEX=1 shardkv host upgrade click").stdout
            assert {node.name for node in admin.nodes() if node.incarnation > starts[node.name]} == {
                "node-1",
                "node-1-2",
            }


def test_a_machine_with_several_nodes_joins_and_is_lost_and_removed(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3", "box-4"]) as world:
        a, b, c, d, _ = world.net.addresses.values()
        with found(world, a, b, c) as db, admin_of(world, [a, b]) as admin, checked_load(db):
            provide(world, "box-4")
            up(world, "box-4", f"{d} --join cluster.join --nodes 2 --routers 2")
            assert not admin.settings().replace_on_same_host
            assert "still answers" in world.run("box-1", f"shardkv host remove {d}", code=2).stdout
            world.lose("box-4")
            provide(world, "box-4")
            assert "shardkv-router-4-2" in up(world, "box-4", f"{d} --join cluster.join --replace")
            assert nodes_by_host(admin)[d] == 2
            world.lose("box-4")
            world.run("box-1", f"shardkv host remove {d}")
            assert nodes_by_host(admin) == {a: 1, b: 1, c: 1}
            admin.wait_safe(timeout=120)


def test_copies_are_apart_if_only_a_later_founder_has_several_nodes(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3"]) as world:
        a, b, c, _ = world.net.addresses.values()
        world.boot("box-1")
        up(world, "box-1", f"{a} --peers {a},{b},{c} --shards 4")
        shutil.copy(world.path("box-1", "/root/cluster.join"), tmp_path)
        for host, arguments in (("box-2", f"{b} --nodes 2"), ("box-3", c)):
            provide(world, host)
            up(world, host, f"{arguments} --join cluster.join")
        with admin_of(world, [a]) as admin:
            assert [node.replicas for node in admin.nodes() if node.host != b] == [4, 4]
            assert not admin.settings().replace_on_same_host


def test_no_node_waits_in_vain_while_one_machine_after_another_shuts_down(tmp_path):
    boxes = ["box-1", "box-2", "box-3", "box-4"]
    with machines_world(tmp_path, boxes) as world:
        a, b, c, *_ = world.net.addresses.values()
        world.boot("box-1")
        up(world, "box-1", f"{a} --peers {a},{b},{c} --shards 4")
        shutil.copy(world.path("box-1", "/root/cluster.join"), tmp_path)
        for host in boxes[1:]:
            provide(world, host)
            up(world, host, f"{world.net.addresses[host]} --join cluster.join")
        for host in boxes:  # the second takes the majority of etcd with it
            journal = world.shut_down(host)
            assert "handover_unfinished" not in journal
            assert "Stopped shardkv-node" in journal.partition("Stopping shardkv-etcd")[0]

"""What `cluster status` says of several machines, and its exit code, when any process is stopped or cut off."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from shardkv.cli.admin.cluster_status import seen_by_router, serves
from shardkv.errors import InvalidArgument, MetadataUnavailable
from tests.worlds.hosts import ROUTER_PORT, Hosts, hosts_world
from tests.worlds.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Three machines with an etcd member, a metadata process, a node and a router each; a test starts again what it
    stopped."""
    with hosts_world(tmp_path_factory.mktemp("status"), etcds=3, metas=3, routers=(1, 2, 3)) as found:
        found.start()
        yield found


def seen(world: Hosts, router: str = "router-1") -> tuple[bool, dict[str, Any]]:
    """Whether the cluster serves, and all that is said of it, as asked of one router."""
    found = seen_by_router(f"{world.address(router)}:{ROUTER_PORT}")
    return serves({"cluster": found}), found


def wait_well(world: Hosts) -> None:
    until(lambda: seen(world)[0], timeout_s=60, what="all serve")


def wait_advice(world: Hosts, *words: str) -> None:
    """Until the cluster does not serve, and one line of advice has all of these words."""

    def is_said() -> bool:
        well, found = seen(world)
        return not well and any(all(word in line for word in words) for line in found["advice"])

    until(is_said, timeout_s=30, what=f"advice with {words}")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["meta-2", "router-2", "etcd-2", "node-2"])
def test_one_stopped_process_is_missed_and_named(world: Hosts, name: str) -> None:
    """Also one that was stopped in order."""
    wait_well(world)
    world.stop(name)
    wait_advice(world, name, "does not answer")
    if name == "router-2":
        done = world.command("cluster", "status", "--router", f"{world.address('router-1')}:{ROUTER_PORT}")
        assert done.returncode == 3
        assert re.match(r"The cluster is degraded, as seen by meta-\d at \S+ All shards are available", done.stdout)
        assert re.search(r"^ *router-2 +router +not answering", done.stdout, re.MULTILINE)
    world.restart(name)
    wait_well(world)
    assert serves({"cluster": seen_by_router(world.meta_addresses[0])}), "a metadata process can be asked as well"


ETCD_IS_AWAY = r"etcd(://| at http://).* (did not answer|cannot be reached)"
"""By the member that the metadata process asked last: one without a majority, or one that is down."""


@pytest.mark.timeout(300)
def test_etcd_is_named_when_it_is_the_cause(world: Hosts) -> None:
    def names_each_member() -> bool:
        found = seen(world)[1]
        assert {node["name"] for node in found["nodes"]} == {"node-1", "node-2", "node-3"}
        states = {each["name"]: each["state"] for each in found["processes"] if each["role"] == "etcd"}
        return states == {"etcd-1": "not answering", "etcd-2": "not answering", "etcd-3": "no majority"}

    wait_well(world)
    world.kill("etcd-1", "etcd-2")
    try:
        wait_advice(world, "metadata store cannot be reached", "members of etcd must run")
        until(names_each_member)  # on a busy machine, a status can lack them
        with world.admin(timeout=4) as admin, pytest.raises(MetadataUnavailable, match=ETCD_IS_AWAY):
            admin.shards()
    finally:
        world.restart("etcd-1")
        world.restart("etcd-2")
    wait_well(world)


@pytest.mark.timeout(300)
def test_without_any_metadata_process_a_router_says_what_it_sees_and_what_it_does_not(world: Hosts) -> None:
    wait_well(world)
    world.kill(*world.metas)
    wait_advice(world, "No metadata process answers.", "With etcd, they wait until it serves")
    found = seen(world)[1]
    assert found["seen_by"] == "router-1"
    assert "other routers" in found["unseen"]
    assert {node["name"]: node["state"] for node in found["nodes"]} == dict.fromkeys(world.nodes, "serving")
    for name in world.metas:
        world.restart(name)
    wait_well(world)


@pytest.mark.timeout(300)
def test_a_node_that_only_one_machine_does_not_reach_is_named_with_that_side(world: Hosts) -> None:
    """The router there says so, unless the metadata process that checked the others is on that machine, too."""
    wait_well(world)
    world.net.part("host-1", "host-3")
    try:
        wait_advice(world, "Node node-3")
        found = seen(world)[1]
        assert "node-3 is not reached by router-1" in str(found["advice"]) or found["seen_by"].startswith("meta-1 ")
    finally:
        world.net.join("host-1", "host-3")
    wait_well(world)


@pytest.mark.timeout(300)
def test_a_router_that_is_not_coming_back_is_forgotten(world: Hosts) -> None:
    wait_well(world)
    with world.admin(timeout=20) as admin:
        with pytest.raises(InvalidArgument, match="Stop it first"):
            admin.forget("router-3")
        with pytest.raises(InvalidArgument, match="no router or metadata process 'node-3'"):
            admin.forget("node-3")
        world.stop("router-3")
        wait_advice(world, "router-3", "shardkv cluster forget router-3")
        admin.forget("router-3")
        wait_well(world)
    world.restart("router-3")
    until(lambda: "router-3" in str(seen(world)[1]["processes"]), timeout_s=30, what="it is listed again")

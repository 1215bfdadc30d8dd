"""The Helm chart: a real API server accepts it, and the commands of its pods form a cluster."""

import base64
import json
import re
import shutil
import ssl
import subprocess
import urllib.request
from pathlib import Path

import pytest

from shardkv import Client
from shardkv.host.files import etcd_variables
from shardkv.host.layout import HostRecord
from tests.deployment.load import checked_load
from tests.worlds.commands import forked_command
from tests.worlds.kubernetes import CORE, kubernetes_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

CHART = str(Path(__file__).parents[2] / "configs" / "helm" / "shardkv")
BATCH = "/apis/batch/v1/namespaces/default"
VALUES = "image=shardkv:test,shards=8,backup.location=/backups/kv,backup.claimName=backups"
METAS = [f"kv-meta-{number}" for number in range(3)]
PODS = [*(f"kv-node-{number}" for number in range(3)), *METAS, "kv-router-0", "kv-router-1"]


def shardkv(world, command):
    return world.execute("kv-router-0", f"shardkv {command}")


def add_user(world, name, right):
    token = json.loads(shardkv(world, f"user add {name} --json"))["token"]
    shardkv(world, f"user grant {name} {right}")
    return token


def install(world, values=VALUES):
    """Return the CA file for clients."""
    code, secret = forked_command("host", "kubernetes-secret", "kv", "--name", world.net.addresses["kv-router-0"])
    assert code == 0, secret
    world.api(f"{CORE}/secrets", secret)
    world.helm("install", "kv", CHART, "--set", values)
    if "zoneSpread" in values:
        until(lambda: all(map(world.zone_of, PODS)), timeout_s=120, what="the scheduler")
    world.net.add_name("kv.default.svc", "kv-router-0")
    for pod in METAS:
        world.net.add_name("{hostname}.{subdomain}.default.svc".format(**world.pod(pod)), pod)
    world.run_pod(PODS[0], PODS[0])
    until(lambda: world.probe(PODS[0]) == 503, timeout_s=60, what="a node that listens, but has no metadata")
    for pod in PODS[1:]:
        world.run_pod(pod, pod)
    world.wait_ready(*PODS)
    return str(world.directory / "volumes" / PODS[0] / "credentials" / "ca.pem")


def upgrade(world, values):
    """Return the pods of the hooks that this upgrade asks for, by event."""
    world.helm("upgrade", "kv", CHART, "--reuse-values", "--no-hooks", "--set", values)
    texts = world.helm("get", "hooks", "kv").split("---\n")[1:]
    jobs = [world.api(f"{BATCH}/jobs?dryRun=All&fieldValidation=Strict", text) for text in texts]
    events = [job["metadata"]["annotations"]["helm.sh/hook"].split(",")[0] for job in jobs]
    return {event: job["spec"]["template"]["spec"] for event, job in zip(events, jobs, strict=True)}


def move_and_wipe_nodes(world):
    world.net.cut("kv-node-1")  # its old address stays silent
    world.kill("kv-node-1")
    world.run_pod("kv-node-1", "elsewhere")
    world.wait_ready("kv-node-1")
    world.kill("kv-node-2")
    shutil.rmtree(world.directory / "volumes" / "data-kv-node-2")
    world.run_pod("kv-node-2", "kv-node-2")
    world.wait_ready("kv-node-2")
    shardkv(world, "cluster wait --timeout 120")


def grow_and_shrink(world):
    hooks = upgrade(world, "nodes.count=4,routers.count=1")
    assert "pre-upgrade" not in hooks
    world.kill("kv-router-1")
    world.run_pod("kv-node-3", "kv-node-3")
    world.run_job(hooks["post-upgrade"])
    shardkv(world, "cluster wait --timeout 120")
    assert "kv-node-3" in shardkv(world, "shard list")
    hooks = upgrade(world, "nodes.count=3,nodes.first=1")
    assert "remove-node kv-node-0" in world.run_job(hooks["pre-upgrade"], code=2)
    shardkv(world, "cluster remove-node kv-node-0")
    world.run_job(hooks["pre-upgrade"])
    world.kill("kv-node-0")


def replace_an_etcd_member(world):
    def etcdctl(command):
        return world.execute("kv-meta-0", f"etcdctl member {command}", container=1, host="kv-meta-0")

    world.kill("kv-meta-2")
    shutil.rmtree(world.directory / "volumes" / "data-kv-meta-2")
    upgrade(world, "meta.etcdState=existing")
    world.wait_ready("kv-meta-0", "kv-meta-1")
    etcdctl("remove " + re.search(r"(\w+), started, kv-meta-2", etcdctl("list"))[1])
    etcdctl("add kv-meta-2 --peer-urls=https://kv-meta-2.kv-meta.default.svc:7380")
    world.run_pod("kv-meta-2", "kv-meta-2")
    world.wait_ready("kv-meta-2")
    shardkv(world, "cluster wait --timeout 120")


def pod_ids(world):
    pods = [pod["metadata"] for pod in world.api(f"{CORE}/pods")["items"]]
    return {pod["name"]: pod["uid"] for pod in pods if pod["name"] in PODS and not pod.get("deletionTimestamp")}


def mark(world, pods, *, ready):
    """Report for the kubelet."""
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
    for pod in pods:
        world.api(f"{CORE}/pods/{pod}/status", json.dumps({"status": status}), method="PATCH")


def test_an_upgrade_stops_no_pod_while_another_is_missing(tmp_path):
    def helm_upgrade(values, code=0):
        return world.helm("upgrade", "kv", CHART, "--reuse-values", "--no-hooks", "--set", values, code=code)

    def wait_restarted(before, *pods):
        until(lambda: all(pod_ids(world).get(pod, before[pod]) != before[pod] for pod in pods), timeout_s=120)
        return pod_ids(world)

    with kubernetes_world(tmp_path, []) as world:
        world.helm("install", "kv", CHART, "--set", "image=shardkv:1")
        until(lambda: len(pod_ids(world)) == len(PODS), timeout_s=120)
        mark(world, PODS, ready=True)
        first = pod_ids(world)
        for missing in ("kv-node-0", "kv-meta-1"):
            mark(world, [missing], ready=False)
            assert f"not ready: {missing}." in helm_upgrade("image=shardkv:2", code=1)
            helm_upgrade("meta.etcdState=existing")  # it restarts nothing
            mark(world, [missing], ready=True)
        assert pod_ids(world) == first

        helm_upgrade("image=shardkv:bad")
        stuck = wait_restarted(first, "kv-node-2", "kv-meta-2")
        helm_upgrade("image=shardkv:2")  # only pods that are down anyway are stopped
        repaired = wait_restarted(stuck, "kv-node-2", "kv-meta-2")
        assert all(repaired[pod] == first[pod] for pod in ("kv-node-0", "kv-node-1", "kv-meta-0", "kv-meta-1"))

        mark(world, ["kv-node-2"], ready=True)
        halfway = wait_restarted(first, "kv-node-1")
        force = re.search(r"--set (forceRevision=\d+)", helm_upgrade("image=shardkv:3", code=1))[1]
        helm_upgrade(f"image=shardkv:3,{force}")
        wait_restarted(halfway, "kv-node-2")
        assert "not ready: kv-node-1." in helm_upgrade("image=shardkv:4", code=1)  # --reuse-values keeps no force


@pytest.mark.parametrize(("version", "stage"), [("3.4.23", "experimental-"), ("3.5.9", "experimental-"), ("3.7.0", "")])
def test_the_flag_for_addresses_of_peers_has_the_name_that_etcd_knows(tmp_path, version, stage):
    (etcd := tmp_path / "etcd").write_text(f'#!/bin/sh\necho "etcd Version: {version}" "$@"\n')
    etcd.chmod(0o700)
    script = re.search(r"- \|\n(.*\n.*)", Path(CHART, "templates", "meta.yaml").read_text())[1]
    printed = subprocess.check_output(
        ["/bin/sh", "-c", script, "etcd", "--name=a"], env={"PATH": str(tmp_path)}, text=True
    )
    assert printed.endswith(f" --name=a --{stage}peer-skip-client-san-verification\n")
    host = HostRecord(cluster="c", shards=1, address="a", founders={"a": "etcd-1"})
    variables = etcd_variables(host, "::", tuple(map(int, version.split(".")[:2])))
    assert f"\nETCD_{stage.upper().replace('-', '_')}PEER_SKIP_CLIENT_SAN_VERIFICATION=true" in variables


@pytest.mark.parametrize("spread", ["preferred", "required"])
def test_pods_are_spread_over_zones_and_learn_theirs(tmp_path, spread):
    with kubernetes_world(tmp_path, PODS) as world:
        world.start_scheduler("aaaaaabc")
        install(world, f"{VALUES},zoneSpread={spread}")
        assert {world.zone_of(pod) for pod in METAS} == {world.zone_of(pod) for pod in PODS[:3]} == {"a", "b", "c"}
        status = json.loads(shardkv(world, "cluster wait --timeout 120 --json"))
        assert all(each["zone"] == world.zone_of(each["name"]) for each in [*status["nodes"], *status["processes"]])
        assert status["zone_survival"]["loss"] == "survived"


def test_pods_get_a_second_node(tmp_path):
    with kubernetes_world(tmp_path, PODS) as world:
        install(world)
        mark(world, PODS, ready=True)
        hooks = upgrade(world, "nodes.perPod=2")
        assert "widen" in str(hooks["post-upgrade"])
        for pod in reversed(PODS[:3]):
            until(lambda pod=pod: len(world.pod(pod)["containers"]) == 2, timeout_s=120, what=f"the new {pod}")
            world.kill(pod)
            world.run_pod(pod, pod)
            world.wait_ready(pod)
            mark(world, [pod], ready=True)
        world.run_job(hooks["post-upgrade"])
        status = json.loads(shardkv(world, "cluster wait --safe --timeout 120 --json"))
        assert sum(node["replicas"] > 0 for node in status["nodes"]) == 6
        assert not json.loads(shardkv(world, "cluster settings --json"))["replace_on_same_host"]
        assert "remove-node kv-node-0-2" in world.run_job(upgrade(world, "nodes.perPod=1")["pre-upgrade"], code=2)
        check = upgrade(world, "nodes.first=1")["pre-upgrade"]
        assert "remove-node --host machine-of-kv-node-0" in world.run_job(check, code=2)


def test_the_life_of_a_release(tmp_path):
    with kubernetes_world(tmp_path, [*PODS, "kv-node-3", "elsewhere"]) as world:
        ca_file, address = install(world), world.net.addresses["kv-router-0"]
        world.run_pod("kv-web", "kv-router-0")
        db = Client(f"{address}:7400", user="app", password=add_user(world, "app", "write"), ca_file=ca_file)
        with db, checked_load(db):
            move_and_wipe_nodes(world)
            grow_and_shrink(world)
            replace_an_etcd_member(world)

        world.run_job(world.api(f"{BATCH}/cronjobs/kv-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"])
        assert list((tmp_path / "volumes" / "backups").rglob("manifest*"))

        login = base64.b64encode(f"scraper:{add_user(world, 'scraper', 'monitor')}".encode()).decode()
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca_file))
        request = urllib.request.Request(f"https://{address}:7480/metrics", headers={"Authorization": f"Basic {login}"})
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        # A process has only a second to answer, and the first scrape also opens the connections.
        until(lambda: re.search(rb'shardkv_up\{.*"kv-node-3".*\} 1', opener.open(request, timeout=30).read()))

"""The Helm chart: a real API server accepts it, and the commands of its pods form a cluster."""

from __future__ import annotations

import base64
import json
import re
import shutil
import ssl
import urllib.request
from pathlib import Path

import pytest

from shardkv import Client
from tests.deployment.load import checked_load
from tests.worlds.cluster import until
from tests.worlds.commands import forked_command
from tests.worlds.kubernetes import CORE, kubernetes_world

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

CHART = str(Path(__file__).parents[2] / "configs" / "helm" / "shardkv")
BATCH = "/apis/batch/v1/namespaces/default"
VALUES = "image=shardkv:test,shards=8,backup.location=/backups/kv,backup.claimName=backups"
METAS = [f"kv-meta-{number}" for number in range(3)]
PODS = [*(f"kv-node-{number}" for number in range(3)), *METAS, "kv-router-0", "kv-router-1"]


def shardkv(world, command):
    return world.execute("kv-router-0", f"shardkv {command}")


def add_user(world, name, right):
    token = json.loads(shardkv(world, f"user add {name} --json").splitlines()[-1])["token"]
    shardkv(world, f"user grant {name} {right}")
    return token


def install(world):
    """Return the CA file for clients."""
    code, secret = forked_command("host", "kubernetes-secret", "kv", "--name", world.net.addresses["kv-router-0"])
    assert code == 0, secret
    world.api(f"{CORE}/secrets", secret)
    world.helm("install", "kv", CHART, "--set", VALUES)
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
        metrics = urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=30).read()
        assert re.search(rb'shardkv_up\{.*"kv-node-3".*\} 1', metrics)

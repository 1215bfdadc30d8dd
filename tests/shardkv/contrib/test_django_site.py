"""examples/django_site, with the commands of its README, through the kill of each node."""

import asyncio
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing

import aiohttp
import pytest
from celery import Celery

from shardkv import Admin, Client
from tests.worlds.documents import ROOT, blocks
from tests.worlds.ports import free_port
from tests.worlds.replicated_hosts import READY_TIMEOUT_S, is_out_of_sync
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

pytestmark = pytest.mark.long

SITE = ROOT / "examples" / "django_site"
WAIT_S = 120
PRIMES_BELOW = {10: 4, 20: 8, 30: 10, 40: 12, 50: 15, 60: 17, 70: 19, 80: 22, 90: 24, 100: 25}


@pytest.fixture
def cluster(tmp_path):
    """Unlike a launcher, it leaves a killed node down."""
    with closing(
        WiredCluster(tmp_path, partition="hash", nodes=3, routers=1, config="[cluster]\nreplicas = 3\n")
    ) as it:
        it.start()
        yield it


@pytest.fixture
def site(cluster, tmp_path):
    """Create the keyspaces, start the worker and the web server, and return the URL of the site."""
    directory = shutil.copytree(SITE, tmp_path / "site")
    commands = list(map(shlex.split, blocks((SITE / "README.md").read_text(encoding="utf-8"), "sh").splitlines()))
    env = os.environ | {"SITE_ROUTERS": cluster.addresses[0], "SHARDKV_ROUTER": cluster.addresses[0]}
    env.pop("DJANGO_SETTINGS_MODULE", None)
    port = free_port()
    servers = {"celery": ["-c", "2", "-l", "INFO"], "uvicorn": ["--port", str(port)]}
    log = tmp_path / "site.log"
    with ExitStack() as stack:
        output = stack.enter_context(log.open("w"))
        stack.callback(lambda: print(log.read_text()[-8000:]))
        for words in filter(None, commands):
            if words[:2] == ["shardkv", "keyspace"]:
                subprocess.run([sys.executable, "-m", *words, "--shards", "3"], env=env, check=True)
            elif words[0] in servers:
                command = [sys.executable, "-m", *words, *servers[words[0]]]
                process = subprocess.Popen(
                    command, cwd=directory, env=env, stdout=output, stderr=output, start_new_session=True
                )
                stack.callback(process.wait)
                stack.callback(os.killpg, process.pid, signal.SIGKILL)
        until(lambda: " ready." in log.read_text() and "Uvicorn running" in log.read_text(), timeout_s=WAIT_S)
        yield f"http://127.0.0.1:{port}"


async def test_a_visitor_keeps_session_socket_and_answers_when_a_node_is_killed(cluster, site):
    async def home():
        async with browser.get("/", raise_for_status=True) as response:
            return await response.text()

    async def ask(limit):
        async with browser.post("/ask", data={"limit": limit, "csrfmiddlewaretoken": token}) as response:
            assert response.status in (200, 202), await response.text()
            return await response.json()

    async def answers(count):
        return {(each := await socket.receive_json(timeout=WAIT_S))["limit"]: each["count"] for _ in range(count)}

    limits = iter(PRIMES_BELOW)
    tasks = {}
    async with aiohttp.ClientSession(site, cookie_jar=aiohttp.CookieJar(unsafe=True)) as browser:
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', await home())[1]
        async with browser.ws_connect("/answers", origin=site) as socket:
            first = next(limits)
            assert "task" in await ask(first)
            assert await answers(1) == {first: 4}
            with Admin(cluster.addresses, timeout=WAIT_S) as admin:
                for node in cluster.nodes:  # each key has its primary on one of them
                    await asyncio.to_thread(admin.wait_ready, timeout=READY_TIMEOUT_S)
                    asked = [next(limits) for _ in range(3)]
                    for limit in asked:
                        tasks[limit] = (await ask(limit))["task"]
                        if limit == asked[0]:
                            cluster.kill(node)
                    received = {}
                    while len(received) < len(asked):
                        received |= await answers(1)
                    assert received == {limit: PRIMES_BELOW[limit] for limit in asked}
                    await asyncio.to_thread(until, lambda node=node: is_out_of_sync(admin, node))
                    assert await ask(first) == {"limit": first, "count": 4}
                    await asyncio.to_thread(cluster.restart, node)
        assert "Your earlier questions: 13<" in await home()

    with Celery(backend=f"shardkv://{cluster.addresses[0]}/site", set_as_current=False) as app:
        assert all(app.AsyncResult(id).get(WAIT_S) == PRIMES_BELOW[limit] for limit, id in tasks.items())
    with Client(cluster.addresses, keyspace="cache", timeout=WAIT_S) as cache:
        assert all(b"primes:" in key for key in cache.scan(keys_only=True)), "Only cached answers may be evicted."

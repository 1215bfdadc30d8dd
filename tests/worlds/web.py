"""A cluster with its web process, and ways to watch it and to slow it down."""

import http.client
import json
import os
import signal
import threading
from contextlib import closing, contextmanager

from prometheus_client.parser import text_string_to_metric_families

from shardkv import Admin
from shardkv.launcher.readiness import ask
from shardkv.topology.documents import LAST_BACKUP_KEY, LastBackupDocument, encode_document
from shardkv.wire.messages import MetaPut, MetaTxn, Op
from tests.worlds.cluster import cluster_world
from tests.worlds.ports import free_port

ODD_QUEUE = '<img  src=x onerror=console.log(1)>"}\n\x1b\\'
ODD_QUEUE_LABEL = r'<img  src=x onerror=console.log(1)>"}\n\x1b\\'
ODD_QUEUE_SHOWN = ODD_QUEUE_LABEL[:-1]


class Web:
    """A client of the web process on a port of this machine."""

    def __init__(self, port):
        self.port = port
        self.url = f"http://127.0.0.1:{port}"

    def request(self, path, method="GET", **headers):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def get(self, path):
        status, text = self.request(path)
        assert status == 200, text
        return text

    def overview(self):
        return json.loads(self.get("/overview.json"))

    def total(self, name, **labels):
        return total(self.get("/metrics"), name, **labels)


def samples(text):
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def total(text, name, **labels):
    """The sum of the series `shardkv_<name>` with these labels; None if there is none."""
    lines = "".join(
        line for line in text.splitlines(True) if line.startswith((f"shardkv_{name}{{", f"shardkv_{name} "))
    )
    values = [sample.value for sample in samples(lines) if labels.items() <= sample.labels.items()]
    return sum(values) if values else None


@contextmanager
def web_world(directory, *options, config=""):
    """A `ClusterWorld` that was started with --web, and has a `web`."""
    port = free_port()
    with cluster_world(directory, "--web", "--web-port", str(port), *options, config=config) as world:
        world.web = Web(port)
        assert world.address_of("web") == world.web.url
        yield world


def record_followed(world, taken_ms):
    with Admin(world.address) as admin:
        admin._for_backup(0, None).change("follow_done", taken_ms=taken_ms, every_ms=10_000)


def record_backup(world, taken_ms):
    put = MetaPut(LAST_BACKUP_KEY, encode_document(LastBackupDocument("nightly", taken_ms)))
    ask(world.address_of("meta"), Op.META_TXN, MetaTxn([], [put]), timeout_s=10)


@contextmanager
def repeating(step):
    """Call `step(stop)` again and again in a thread. `stop` is the event that ends it."""
    stop = threading.Event()

    def run():
        while not stop.is_set():
            step(stop)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def mostly_frozen(pid):
    """Freeze a process 90% of the time."""

    def freeze(stop):
        os.kill(pid, signal.SIGSTOP)
        stop.wait(0.45)
        os.kill(pid, signal.SIGCONT)
        stop.wait(0.05)

    return repeating(freeze)


def shards_of(world, node):
    with Admin(world.address) as admin:
        return {shard.id for shard in admin.shards() if shard.node == node}

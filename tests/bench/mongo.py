"""A sharded MongoDB on loopback, from the programs of conda-forge's package `mongodb`."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import quote

lazy import pymongo

from tests.bench import cluster_servers
from tests.bench.replica_worlds import TIMEOUT_S, scratch
from tests.bench.stores import BenchStore
from tests.worlds.ports import HOST, kept_port
from tests.worlds.waiting import until

SHARDS = "shard-1", "shard-2", "shard-3"
CACHE_MB = 256
INSTALL = "micromamba create --prefix DIR --override-channels -c conda-forge mongodb"
COMMON = f"--bind_ip={HOST}", "--quiet", "--slowms=60000", "--setParameter=diagnosticDataCollectionEnabled=false"
"""It spends no time on logs and diagnostics."""
POLL_MS = 500
"""How often a client checks the state of a starting server. This is the minimum of pymongo."""


def is_installed() -> bool:
    return all(map(shutil.which, ("mongod", "mongos")))


@contextmanager
def mongo_store(copies: int) -> Iterator[BenchStore]:
    """Run three shards with `copies` members each, one config server, and a router with a Unix socket."""
    if not is_installed():
        sys.exit(f"MongoDB is not installed. Run `{INSTALL}`, and add DIR/bin to PATH.")

    def start(program, *options):
        port = kept_port()
        (own := directory / str(port)).mkdir()
        place = f"--dbpath={own}" if program == "mongod" else f"--unixSocketPrefix={directory}"
        command = [program, f"--port={port}", place, *options, *COMMON]
        pids.append(servers.enter_context(cluster_servers._running(command, own, (HOST, port))))
        servers.callback(os.kill, pids[-1], signal.SIGKILL)  # after SIGTERM, it would drain for 15 s
        return port

    def start_set(name, role, members):
        options = role, f"--replSet={name}", f"--wiredTigerCacheSizeGB={CACHE_MB / 1024}", "--oplogSize=256"
        hosts = [f"{HOST}:{start('mongod', *options, '--nounixsocket')}" for _ in range(members)]
        _initiate(name, hosts)
        return f"{name}/{','.join(hosts)}"

    with scratch() as directory, ExitStack() as servers:
        pids = []
        port = start("mongos", f"--configdb={start_set('config', '--configsvr', 1)}")
        address = "mongodb://" + quote(f"{directory}/mongodb-{port}.sock", safe="")
        with pymongo.MongoClient(address, heartbeatFrequencyMS=POLL_MS) as client:
            for name in SHARDS:
                client.admin.command("addShard", start_set(name, "--shardsvr", copies))
            client.admin.command("balancerStop")
        yield BenchStore(address, pids, directory)


def _initiate(name: str, hosts: list[str]) -> None:
    """Form a replica set, and wait until its first host is the primary."""

    def is_primary():
        with suppress(pymongo.errors.OperationFailure):
            first.admin.command("replSetStepUp")  # an election would start only after 10 s
        return first.admin.command("hello")["isWritablePrimary"]

    members = [{"_id": number, "host": host, "priority": int(number == 0)} for number, host in enumerate(hosts)]
    with pymongo.MongoClient(hosts[0], directConnection=True, heartbeatFrequencyMS=POLL_MS) as first:
        first.admin.command("replSetInitiate", {"_id": name, "members": members})
        until(is_primary, timeout_s=TIMEOUT_S, what=f"a primary of {name}")

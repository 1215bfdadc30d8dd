"""The cost of TLS and a user: two equal clusters over TCP, in alternating turns, with one blocking client.

    python -m tests.bench.security [SECONDS FOR EACH CASE AND CLUSTER]

Prints the secure cluster's calls per second, and its calls per CPU second of all processes, as ratios to the plain one.
"""

import contextlib
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil

from shardkv import Client
from tests.worlds.secure import SecureCluster
from tests.worlds.wired_cluster import WiredCluster

CONFIG = '[engine]\ndurability = "os"\n'
TURNS = 7
KEYS, VALUE = [b"app:%03d" % number for number in range(100)], bytes(100)
CASES = {
    "get": (0.6, lambda db: db.get(KEYS[0])),
    "put": (0.6, lambda db: db.put(KEYS[0], VALUE)),
    "get_many": (0.75, lambda db: db.get_many(KEYS)),
}


def start_without_proxies(world):
    for proxy in world.proxies.values():
        before, proxy.port = proxy.address, proxy.target[1]
        for command in world._commands.values():
            command[:] = [proxy.address if word == before else word for word in command]
    for name in world._commands:
        world.restart(name)
    world.wait_serving()
    return [psutil.Process(world.pid(name)) for name in world._commands]


def warm_up(db, *, direct, tls):
    db.put_many(dict.fromkeys(KEYS, VALUE))
    nodes = db._transport._nodes
    while direct and len(nodes._connections) < 3:
        db.get_many(KEYS)
    links = [one.link for one in (nodes._connections if direct else db._transport._routers._idle)]
    assert links and all(link.host == "127.0.0.1" and bool(link.fingerprint) == tls for link in links), links


def turn(work, db, processes, seconds):
    """Return calls per second, and per CPU second."""

    def cpu_s():
        used = [int(Path(f"/proc/{one.pid}/schedstat").read_text().split()[0]) for one in processes]
        return time.process_time() + sum(used) / 1e9

    calls, cpu_before, started = 0, cpu_s(), time.perf_counter()
    while (passed := time.perf_counter() - started) < seconds:
        work(db)
        calls += 1
    return calls / passed, calls / (cpu_s() - cpu_before)


def main(seconds):
    with contextlib.ExitStack() as stack:
        sides = []
        for kind in (WiredCluster, SecureCluster):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            world = kind(directory, partition="hash", nodes=3, routers=1, config=CONFIG)
            stack.callback(world.close)
            processes = start_without_proxies(world)
            sides.append((world, processes, world.new_user("write") if kind is SecureCluster else {}))
        print("case             plain/s  ratio  by CPU  target")
        for direct in (True, False):
            clients = []
            for world, processes, login in sides:
                db = stack.enter_context(Client(world.addresses, direct=direct, timeout=30, **login))
                warm_up(db, direct=direct, tls=bool(login))
                clients.append((db, processes))
            for name, (target, work) in CASES.items():
                turns = [[turn(work, *client, seconds / TURNS) for client in clients] for _ in range(TURNS)]
                speed, cpu = (statistics.median(secure[at] / plain[at] for plain, secure in turns) for at in (0, 1))
                rate = statistics.median(plain[0] for plain, _ in turns)
                print(f"{name:9}{'direct' if direct else 'routed'} {rate:8.0f} {speed:6.2f} {cpu:7.2f} {target:7}")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 2)

"""Runs in the guest of test_kernel_memory.py: a node and a router of 256 MiB each serve many slow readers."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from shardkv import Admin, Client, ShardKVError
from shardkv.wire.frames import Call, Read, encode, route_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, raw

LIMIT_MIB, READERS, VALUE_BYTES = 256, 160, 1_500_000
SLOW_S = 20
GROUPS = Path("/sys/fs/cgroup")
ROUTER, META, NODE = 7000, 7001, 7002


def start(kind, *options):
    (GROUPS / kind).mkdir()
    (GROUPS / kind / "memory.max").write_text(str(LIMIT_MIB << 20))
    enter = f'echo $$ >{GROUPS / kind}/cgroup.procs && exec "$@"'
    subprocess.Popen(["sh", "-c", enter, "sh", sys.executable, "-m", "shardkv", kind, "run", *map(str, options)])


def counter(kind, file, name):
    return int(re.search(rf"(?m)^{name} (\d+)", (GROUPS / kind / file).read_text())[1])


def framed(request):
    return len(body := encode(request)).to_bytes(4) + body


def read_slowly(kind, port, request):
    """Read only a little for a while, and then the rest."""
    received = {socket.create_connection(("127.0.0.1", port)): 0 for _ in range(READERS)}
    for reader in received:
        reader.sendall(request)
        reader.setblocking(False)
    waiting, sockets_mib, total_mib = {*received}, 0, 0
    slow_until = time.monotonic() + SLOW_S
    while waiting:
        is_slow = time.monotonic() < slow_until
        for reader in [*waiting]:
            try:
                data = reader.recv(8192 if is_slow else VALUE_BYTES)
            except BlockingIOError:
                continue
            except ConnectionError:
                data = b""
            received[reader] += len(data)
            if not data or received[reader] > VALUE_BYTES:
                waiting.remove(reader)
        own, sockets = (counter(kind, "memory.stat", name) >> 20 for name in ("anon", "sock"))
        sockets_mib, total_mib = max(sockets_mib, sockets), max(total_mib, own + sockets)
        time.sleep(0.25 if is_slow else 0.01)
    served = sum(size > VALUE_BYTES for size in received.values())
    kills = counter(kind, "memory.events", "oom_kill")
    return {"served": served, "kills": kills, "sockets_mib": sockets_mib, "total_mib": total_mib}


def main():
    # On a busy host, the last reader waits for more than a minute.
    Path("/tmp/slow.toml").write_text("[limits]\nhello_timeout_ms = 600000\n[router]\ncommand_timeout_ms = 600000\n")
    common = "--config", "/tmp/slow.toml", "--meta", f"127.0.0.1:{META}"
    start("meta", "--data-dir", "/tmp/meta", "--port", META, "--nodes", 1, "--shards", 1)
    start("node", "--name", "node-1", *common, "--port", NODE, "--data-dir", "/tmp/node")
    start("router", "--name", "router-1", *common, "--port", ROUTER)
    while True:
        with suppress(ShardKVError), Client(f"127.0.0.1:{ROUTER}", timeout=60) as db:
            db.put("picture", os.urandom(VALUE_BYTES))
            break
        time.sleep(2)
    print("The cluster runs.", flush=True)
    with Admin(f"127.0.0.1:{ROUTER}", timeout=60) as admin:
        [shard] = admin.shards("default")
    hello = Call(0, 0, 0, None, Op.HELLO, raw(Identity("client", "reader").hello()))
    read = Read(1, 0, 0, None, [b"picture"], [route_of(shard.id, shard.epoch)])
    get = b"*2\r\n$3\r\nGET\r\n$7\r\npicture\r\n"
    for kind, port, request in (("router", ROUTER, get), ("node", NODE, framed(hello) + framed(read))):
        print("RESULT", kind, json.dumps(read_slowly(kind, port, request)), flush=True)


if __name__ == "__main__":
    main()

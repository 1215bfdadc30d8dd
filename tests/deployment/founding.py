"""The steps of `host up` on new machines."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from shardkv import Client
from shardkv.errors import AuthError, ShardKVError
from shardkv.host.layout import with_port


def provide(world, host):
    """Boot a new machine, and copy the join file to it."""
    world.boot(host)
    shutil.copy(world.directory / "cluster.join", world.path(host, "/root"))


def up(world, host, arguments, code=0):
    printed = world.run(host, f"shardkv host up {arguments} --timeout 120", code).stdout
    print(printed)
    return printed


def owner(world, host, command):
    return world.run(host, f". /etc/shardkv/admin.env && shardkv {command}").stdout


def found(world, a, b, c):
    """Set up box-1 to box-3 under these addresses, and return a client with a user."""
    world.boot("box-1")
    planned = up(world, "box-1", f"{a} --peers {a},{b},{c} --shards 8 --dry-run")
    assert not [*world.path("box-1").glob("*/shardkv"), *world.path("box-1").glob("root/*.join")]
    done = up(world, "box-1", f"{a} --peers {a},{b},{c} --shards 8")
    assert re.findall("(?m)^  .*", planned) == re.findall("(?m)^  (?!shardkv).*", done)
    assert f"Still missing: {b}, {c}." in done
    shutil.copy(world.path("box-1", "/root/cluster.join"), world.directory)
    provide(world, "box-2")
    assert "--join" in up(world, "box-2", f"{b} --peers {a},{b},{c} --join second.join", code=2)
    assert f"Still missing: {c}." in up(world, "box-2", f"{b} --join cluster.join")
    provide(world, "box-3")
    assert "The cluster is ready." in up(world, "box-3", f"{c} --join cluster.join")
    token = json.loads(owner(world, "box-1", "user add app --json").splitlines()[-1])["token"]
    owner(world, "box-1", "user grant app write")
    ca_file = shutil.copy(world.path("box-1", "/etc/shardkv/ca.pem"), world.directory)
    routers = with_port([each for each in (a, b, c) if not each.startswith("box")], 7400)
    with pytest.raises(AuthError), Client(routers, ca_file=ca_file) as stranger:
        stranger.get("key")
    with pytest.raises(ShardKVError, match="TLS"), Client(routers, timeout=3) as plain:
        plain.get("key")
    return Client(routers, user="app", password=token, ca_file=ca_file, timeout=30)

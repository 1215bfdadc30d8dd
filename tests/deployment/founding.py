"""The steps of `host up` on new machines."""

import json
import re
import shutil
from contextlib import contextmanager

import pytest

from shardkv import Admin, Client
from shardkv.errors import AuthError, ShardKVError
from shardkv.host.layout import with_port

DISKS = "--disk /mnt/a --disk /mnt/b"


def provide(world, host):
    """Boot a new machine, and copy the join file to it."""
    world.boot(host)
    shutil.copy(world.directory / "cluster.join", world.path(host, "/root"))


def up(world, host, arguments, code=0):
    printed = world.run(host, f"shardkv host up {arguments} --timeout 300", code).stdout
    print(printed)
    return printed


def owner(world, host, command):
    return world.run(host, f". /etc/shardkv/admin.env && shardkv {command}").stdout


def mount_disks(world, host, names="ab"):
    for name in names:
        world.run(host, f"mkdir -p /disk-{name} /mnt/{name} && mount --bind /disk-{name} /mnt/{name}")


def admin_of(world, addresses, port=7400):
    """Connect as the owner, with copies of the files of box-1."""
    ca_file, secret = (
        shutil.copy(world.path("box-1", f"/etc/shardkv/{name}"), world.directory) for name in ("ca.pem", "secret")
    )
    return Admin(with_port(addresses, port), ca_file=ca_file, secret_file=secret, timeout=60)


def user_of(world, admin, addresses):
    token = admin.add_user("app")
    admin.grant("app", "write")
    return Client(
        with_port(addresses, 7400), user="app", password=token, ca_file=world.directory / "ca.pem", timeout=30
    )


@contextmanager
def each_copy_moving_once(admin):
    """Check that copies move, and that none leaves a node that it has moved to. A handover moves no bytes."""
    earlier = {job.id for job in admin.jobs()}
    yield
    jobs = [job for job in admin.jobs() if job.id not in earlier and "by" not in job.asked]
    moves = [move for job in jobs for move in job.moves if move.bytes]
    print(f"{len(moves)} copies have moved")
    assert moves and not {(move.shard, move.target) for move in moves} & {(move.shard, move.source) for move in moves}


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

"""The story of the README: the cluster of `./run_cluster.sh` grows to many machines while it runs."""

import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from shardkv import Client
from shardkv.backup import list_backups
from shardkv.errors import AuthError
from shardkv.host.layout import with_port
from tests.deployment import developer
from tests.deployment.developer import DATA, HOME
from tests.deployment.founding import DISKS, admin_of, each_copy_moving_once, mount_disks, provide, up
from tests.worlds import releases
from tests.worlds.machines import PROJECT, machines_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

WHOLE = f"--nodes 4 {DISKS}"
ROWS = {b"row:%d" % number: b"%d" % number * 20 for number in range(20_000)}
LOAD = """python -c "from shardkv import Client
db = Client()
db.put_many({b'row:%d' % number: b'%d' % number * 20 for number in range(20_000)})
print(db.put('first', 'a'), db.watch(prefix='first', keep=3600).cursor)" """
# The machines have no package index, so the script finds its environment installed.
CHECKOUT = f"""cp {PROJECT}/run_cluster.sh . && mkdir .venv && ln -s {sys.prefix}/bin .venv/ &&
echo "$(cksum </dev/null) {HOME}" >.venv/.shardkv-installed"""


def join(world, host, arguments=""):
    provide(world, host)
    mount_disks(world, host)
    return up(world, host, f"{world.net.addresses[host]} --join cluster.join {WHOLE} {arguments}")


@contextmanager
def on_desk(directory, url, name, script):
    """Run a script beside the test, with a login. Yields a function for its output."""
    with (directory / f"{name}.out").open("w") as output:
        environment = os.environ | {"SHARDKV_ROUTER": url}
        shell = psutil.Popen(
            f"{script}; echo exit $?", shell=True, cwd=directory, env=environment, stdout=output, stderr=output
        )
    try:
        yield (directory / f"{name}.out").read_text
    finally:
        for child in shell.children():
            child.terminate()
        shell.wait(60)


def test_from_one_machine_to_many(tmp_path):
    old_python = releases.release(releases.LAST).python
    with machines_world(tmp_path, [f"box-{number}" for number in range(1, 6)]) as world, ExitStack() as stack:
        a, b, c, d, e, _ = world.net.addresses.values()
        developer.boot(world)
        mount_disks(world, "box-1")
        launcher = developer.start(world, "launcher", f"{CHECKOUT} && ./run_cluster.sh --insecure")  # for the guest
        until(lambda: "is ready" in launcher() or "exit" in launcher(), timeout_s=120)
        version, cursor = developer.run(world, LOAD).split()
        follow = developer.start(world, "follow", "shardkv backup follow backups")

        guest = developer.program(world, "guest", "127.0.0.1:7400", "guest", old_python)
        with developer.program(world, "owner"), guest:
            adopt = f"{a} --peers {a},{b},{c} --adopt {DATA} {WHOLE}"
            assert f"delete {DATA}/node-3" in up(world, "box-1", f"{adopt} --dry-run")
            assert not world.path("box-1", "/etc/shardkv").exists()
            assert "Still missing" in up(world, "box-1", adopt)
            shutil.copy(world.path("box-1", "/root/cluster.join"), tmp_path)
            join(world, "box-2")
            join(world, "box-3")
            assert "The cluster is ready" in up(world, "box-1", a)

            admin = stack.enter_context(admin_of(world, [a, b, c]))
            status = admin.wait_safe(timeout=120)
            assert Counter(node.host for node in status.nodes if node.state != "removed") == {a: 4, b: 4, c: 4}
            assert "a keyspace needs 24 shards. These have fewer: default" in str(status.notes)
            assert launcher().endswith("exit 0\n") and not [*world.path("box-1", DATA).glob("node-*")]
            until(lambda: "close-old-access" in developer.run(world, "shardkv cluster status", None), timeout_s=180)
            assert not admin.users()
            for ca_file in (None, tmp_path / "ca.pem"):
                with pytest.raises(AuthError), Client(f"{a}:7400", ca_file=ca_file) as stranger:
                    stranger.get("first")
            developer.run(world, "shardkv backup create backups")

            url = f"shardkvs://app:{admin.add_user('app')}@{with_port([a, b, c], 7400)}?ca_file={tmp_path}/ca.pem"
            admin.grant("app", "admin")
            db = stack.enter_context(Client(url, timeout=60))
            db.put("first", "b", if_version=int(version))
            with db.watch(prefix="first", cursor=cursor) as watch:
                assert next(watch).value == b"b"
            output = stack.enter_context(
                on_desk(tmp_path, url, "app", f"{sys.executable} {developer.HERE}/program.py app")
            )
            app = stack.enter_context(ExitStack())
            app.enter_context(developer.passing(tmp_path, "app", output))

            with each_copy_moving_once(admin):
                join(world, "box-4")
            assert all(node.replicas for node in admin.nodes() if node.host == d)
        assert "exit" not in follow(), follow()

        world.net.cut("box-1")
        world.power_off("box-1")
        shutil.copytree(world.path("box-1", f"{HOME}/backups"), tmp_path / "backups")  # as if it were a network drive
        shardkv = f"{sys.executable} -m shardkv"
        follow = stack.enter_context(on_desk(tmp_path, url, "follow", f"{shardkv} backup follow backups"))
        until(lambda: all(node.state != "serving" for node in admin.nodes() if node.host == a), timeout_s=120)
        assert "The cluster is ready" in join(world, "box-5", f"--replace {a}")

        for host in ("box-2", "box-3", "box-4", "box-5"):
            world.run(host, "shardkv host restart")
            assert e in world.path(host, "/etc/systemd/system/shardkv-node.service").read_text()

        with each_copy_moving_once(admin):
            world.run("box-4", "shardkv host remove")
        assert not [*world.path("box-4", "/etc/systemd/system").rglob("shardkv-*")]
        status = admin.wait_safe(timeout=120)
        assert Counter(node.host for node in status.nodes if node.state != "removed") == {b: 4, c: 4, e: 4}
        assert "close-old-access" not in str(status.notes)

        app.close()
        assert dict(db.scan(prefix="row:")) == ROWS
        assert {each.state for each in admin.verify()} == {"equal"}
        ended_ms = time.time() * 1000
        until(lambda: "exit" in follow() or admin.status().followed.taken_ms > ended_ms, timeout_s=180, what="follow")
        assert "exit" not in follow(), follow()
        assert len(list_backups(tmp_path / "backups")) == 2, follow()  # it never had to start over
        restore = f"{shardkv} backup restore {tmp_path}/backups --id 1 --at latest --keyspace default --as copy"
        subprocess.run(restore, shell=True, check=True, env=os.environ | {"SHARDKV_ROUTER": url})
        with Client(url, keyspace="copy", timeout=60) as copy:
            assert dict(copy.scan()) == dict(db.scan())

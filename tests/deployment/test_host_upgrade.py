"""Upgrades of machines: from the last release under load, and from an older one."""

import json
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.deployment.founding import owner, provide
from tests.deployment.scripts import run_script
from tests.releases.running_load import finish, running_load
from tests.worlds.machines import machines_world
from tests.worlds.releases import LAST, ROOT, V0_10_0, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

HOSTS = ["box-1", "box-2", "box-3"]
EXTRAS = "[etcd,tls,web]"
SHARDKV = "/opt/shardkv/bin/shardkv"
UPGRADE = f"PIP_NO_INDEX=1 {SHARDKV} host upgrade wheels/shardkv-*.whl"
CONFIG = "/etc/shardkv/shardkv.toml"
PIDS = "systemctl show --value -p MainPID shardkv-node shardkv-router shardkv-meta"


def set_up(world, program):
    addresses = [world.net.addresses[host] for host in HOSTS]
    world.boot(HOSTS[0])
    world.run(HOSTS[0], f"{program} host up {addresses[0]} --peers {','.join(addresses)} --shards 4 --timeout 300")
    shutil.copy(world.path(HOSTS[0], "/root/cluster.join"), world.directory)
    for host, address in zip(HOSTS[1:], addresses[1:], strict=True):
        provide(world, host)
        world.run(host, f"{program} host up {address} --join cluster.join --timeout 300")


def test_older_machines_need_a_full_stop_and_are_told_so(tmp_path):
    old = release(V0_10_0).shardkv
    with machines_world(tmp_path, HOSTS) as world, ThreadPoolExecutor() as pool:
        set_up(world, old)
        world.run("box-1", f". /etc/shardkv/admin.env && {old} put key kept")
        before = world.run("box-1", PIDS).stdout
        for command in "restart", "restart --force":
            assert "Stop its cluster" in world.run("box-1", f"shardkv host {command}", code=3).stdout
        assert world.run("box-1", PIDS).stdout == before
        for script in "systemctl stop 'shardkv-*'", "shardkv host restart --force":
            list(pool.map(world.run, HOSTS, [script] * len(HOSTS)))
        assert owner(world, "box-2", "get key").strip() == "kept"


def test_no_call_fails(tmp_path):
    built = tmp_path / "built"
    built.mkdir()
    run_script(f"python3.15 -m venv builder && builder/bin/pip wheel -w wheels '{ROOT}{EXTRAS}'", built)
    run_script(f"builder/bin/pip wheel -f wheels -w old-wheels '{release(LAST).source}{EXTRAS}'", built)
    old_client = release(LAST).python
    with machines_world(tmp_path, HOSTS) as world:
        world.more_shared += [built]
        addresses = [world.net.addresses[host] for host in HOSTS]

        def run(host, script, code=0):
            return world.run(host, f"cd {built} && PATH={sys.base_prefix}/bin:$PATH && set -e\n{script}", code).stdout

        install = f"python -m venv /opt/shardkv && /opt/shardkv/bin/pip install --no-index {built}/old-wheels/*.whl"
        set_up(world, f"{install} && {SHARDKV}")
        user = f". /etc/shardkv/admin.env && {SHARDKV} user"
        token = run("box-1", f"{user} add app 2>/dev/null && {user} grant app write >/dev/null 2>&1")
        ca_file = shutil.copy(world.path("box-1", "/etc/shardkv/ca.pem"), tmp_path)
        login = json.dumps({"user": "app", "password": token.strip(), "ca_file": str(ca_file)})

        with running_load(old_client, ",".join(f"{address}:7400" for address in addresses), login, "0.1") as load:
            for host in HOSTS:
                before = run(host, PIDS)
                # Until a release changes the version, pip would keep the installed one.
                assert "has restarted" in run(host, f"PIP_FORCE_REINSTALL=1 PIP_NO_DEPS=1 {UPGRADE} --timeout 60")
                assert not {*run(host, PIDS).split()} & {*before.split()}
                before = run(host, PIDS)
                run(host, f"printf '[router]\\nwire_v1 = true\\n' >>{CONFIG}")
                assert "no key 'wire_v1'" in run(host, f"{SHARDKV} host restart", code=2)
                run(host, f"sed -i /wire_v1/d {CONFIG}")
                assert run(host, PIDS) == before
            print(finish(load))

        other = "/opt/other/shardkv"  # an override that starts another release
        run("box-1", f"mkdir /opt/other && cp -r /opt/shardkv/lib/python3.15/site-packages/shardkv {other}")
        run("box-1", f"""echo '__version__ = "0.99.0"' >>{other}/version.py""")
        override = world.path("box-1", "/etc/systemd/system/shardkv-router.service.d/override.conf")
        override.parent.mkdir()
        override.write_text("[Service]\nEnvironment=PYTHONPATH=/opt/other\n")
        refusal = run("box-1", f"systemctl daemon-reload && {SHARDKV} host restart", code=3)
        assert re.search(r"do not run shardkv .*: router-1 \(0.99.0\)", refusal)

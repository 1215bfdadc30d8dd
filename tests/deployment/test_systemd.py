"""The units in configs/systemd, under a real systemd."""

from __future__ import annotations

import re

import pytest

from tests.deployment.founding import found, owner
from tests.worlds.machines import PROJECT, machines_world
from tests.worlds.waiting import until

pytestmark = pytest.mark.long

INSTALL = """
useradd --system --home-dir /var/lib/shardkv shardkv && install -d -o shardkv /var/lib/shardkv &&
mkdir -p /opt/shardkv/bin && ln -s "$(command -v shardkv)" /opt/shardkv/bin &&
{project}/configs/systemd/several-machines/install.sh box box &&
sed -i 's/^nodes = 3/nodes = 2/' /etc/shardkv/shardkv.toml && systemctl daemon-reload
"""


def test_systemctl_start_reports_how_a_process_fares(tmp_path):
    with machines_world(tmp_path, ["box"]) as world:
        world.boot("box")

        def run(script, code=0):
            return world.run("box", script, code).stdout

        run(INSTALL.format(project=PROJECT))
        run("systemctl start shardkv-meta@meta-1 shardkv-node@node-1")  # without etcd, they wait, but do not block
        assert "Waiting for the metadata store." in run("systemctl status shardkv-meta@meta-1")
        assert "Waiting to register" in run("systemctl status shardkv-node@node-1")
        run("systemd-run -p EnvironmentFile=/etc/default/etcd etcd")

        assert "failed" in run("systemctl start shardkv-node@node-2", code=1)  # its port is taken
        run("echo PORT=7403 >/etc/shardkv/node-2.env && systemctl restart shardkv-node@node-2 shardkv-router@router-1")
        run("shardkv --router box:7401 cluster wait --timeout 60")
        assert "box:7403" in run("shardkv --router box:7400 cluster status --json")
        assert "Waiting" not in run("systemctl show -p StatusText shardkv-meta@meta-1 shardkv-node@node-1")


GUIDE = (PROJECT / "docs" / "backup.md").read_text()
SET_UP_BACKUPS = re.search(r"### With systemd.*?```sh\n(.*?)```", GUIDE, re.S)[1]
KEY = "--key-file /etc/shardkv/backup.key"


@pytest.mark.timeout(900)
def test_the_units_for_backups_work_on_a_cluster_of_host_up(tmp_path):
    hosts = ["box-1", "box-2", "box-3"]
    with machines_world(tmp_path, hosts) as world:

        def run(script):
            return world.run("box-1", script).stdout

        def check_followed(location):
            owner(world, "box-1", f"put key '{location}'")
            compare = f". /etc/shardkv/admin.env && shardkv backup restore {location} --at latest --dry-run"
            until(lambda: re.search(r"default +0 +0 +0 +1", run(compare)), timeout_s=120)
            assert "NRestarts=0" in run("systemctl show -p NRestarts shardkv-follow")

        found(world, *(world.net.addresses[host] for host in hosts)).close()
        owner(world, "box-1", "put key before")
        run('mkdir -p /opt/shardkv/bin && ln -s "$(command -v shardkv)" /opt/shardkv/bin')
        run(f"set -e; cd {PROJECT}\n{SET_UP_BACKUPS}")
        assert "shardkv-backup.service" in run("systemctl list-timers")
        # At 03:00 the timer starts a run with the old settings, and `systemctl start` would only join that one.
        run("systemctl stop shardkv-backup.timer")
        until(lambda: "shardkv-backup" not in run("systemctl list-jobs"), timeout_s=120)
        check_followed(f"/mnt/backups {KEY}")
        run("echo KEEP=1 >>/etc/shardkv/follow.env && systemctl start shardkv-backup")
        assert owner(world, "box-1", f"backup list /mnt/backups {KEY}").count(" complete ") == 1

        owner(world, "box-1", "backup create /var/backups/kv")  # as root, and in a directory that does not exist
        run("echo LOCATION=/var/backups/kv >/etc/shardkv/follow.env && systemctl restart shardkv-follow")
        check_followed("/var/backups/kv")

        run(f"cp {PROJECT}/configs/systemd/shardkv-monitoring.service /etc/systemd/system")
        run("systemctl enable --now shardkv-monitoring")
        token = owner(world, "box-1", "user add prometheus 2>/dev/null").strip()
        owner(world, "box-1", "user grant prometheus monitor")
        url = f"https://{world.net.addresses['box-1']}:7481/metrics"
        scrape = f"curl --silent --cacert /etc/shardkv/ca.pem --user prometheus:{token} {url}"
        until(lambda: "node-3" in world.run("box-2", scrape, None).stdout, timeout_s=120)

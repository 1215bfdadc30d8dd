"""The units in configs/systemd and those of `host service`, under a real systemd."""

import json
import os
import re
import shlex

import pytest

from tests.deployment import developer
from tests.deployment.developer import DATA, HOME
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


def test_a_cluster_outlives_the_job_that_has_replaced_its_launcher(tmp_path):
    up = "shardkv cluster up --detach --nodes 1 --shards 1 --timeout 100"
    lose_launcher = "kill -9 $(cat shardkv-data/run/launcher.lock) && flock shardkv-data/run/launcher.lock true"
    with machines_world(tmp_path, ["box"]) as world:
        world.boot("box")

        def run(script, code=0):
            return world.run("box", script, code).stdout

        def in_unit(name, command, options="", code=0):
            unit = f"[Service]\nType=oneshot\nTimeoutStopSec=10\nWorkingDirectory=/root\n{options}\n"
            unit += f"ExecStart={os.path.dirname(run('command -v shardkv'))}/{command}\n"
            world.path("box", f"/etc/systemd/system/{name}.service").write_text(unit)
            run(f"systemctl daemon-reload && systemctl start {name}", code)

        def replace_launcher():
            in_unit("deploy", "shardkv cluster restart launcher")
            assert json.loads(run("shardkv cluster status --json 2>/dev/null"))["launcher_pid"]

        in_unit("boot", up, "RemainAfterExit=yes\nGuessMainPID=no")
        replace_launcher()
        run(lose_launcher)
        replace_launcher()
        run(f"shardkv cluster down && {up} && {lose_launcher}")  # its control group is outside of the machine now
        in_unit("deploy", "shardkv cluster restart launcher", code=1)
        assert "launcher is not running" in run("shardkv cluster status", code=3)
        run("shardkv put still serving")
        until(lambda: "would belong to deploy.service" in run("journalctl -u deploy"))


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
KEY = "--key-file /etc/backup.key"
UPGRADE = "PIP_NO_INDEX=1 shardkv host upgrade click"
SECRET = "it's a $hunter2 \\ #1 %n"
COPY_UNIT = """
mkdir -p /opt/shardkv/bin && ln -sf "$(command -v shardkv)" /opt/shardkv/bin &&
cp {project}/configs/systemd/shardkv-{name} /etc/systemd/system && systemctl daemon-reload
"""


def pid_of(run, service):
    return int(run(f"systemctl show --value -p MainPID shardkv-{service}"))


@pytest.mark.timeout(900)
def test_the_services_of_a_cluster_of_host_up(tmp_path):
    hosts = ["box-1", "box-2", "box-3"]
    with machines_world(tmp_path, hosts) as world:

        def run(script, code=0):
            return world.run("box-1", script, code).stdout

        def check_followed(location):
            owner(world, "box-1", f"put key '{location}'")
            compare = f". /etc/shardkv/admin.env && shardkv backup restore {location} --at latest --dry-run"
            until(lambda: re.search(r"default +0 +0 +0 +1", run(compare, None)), timeout_s=120)
            assert "NRestarts=0" in run("systemctl show -p NRestarts shardkv-follow")

        found(world, *(world.net.addresses[host] for host in hosts)).close()
        owner(world, "box-1", "put key before")
        run(f"set -e; mkdir /mnt\n{SET_UP_BACKUPS}")
        assert "shardkv-backup.service" in run("systemctl list-timers")
        check_followed(f"/mnt/backups {KEY}")
        # At 03:00 the timer starts a run with the old settings, and `systemctl start` would only join that one.
        run("shardkv host service backup --keep 1 --schedule 2099-01-01")
        until(lambda: "shardkv-backup" not in run("systemctl list-jobs"), timeout_s=120)
        run("systemctl start shardkv-backup")
        assert owner(world, "box-1", f"backup list /mnt/backups {KEY}").count(" complete ") == 1

        url = f"https://{world.net.addresses['box-1']}:7481"
        assert url in run("shardkv host service monitoring")
        token = owner(world, "box-1", "user add prometheus 2>/dev/null").strip()
        owner(world, "box-1", "user grant prometheus monitor")
        scrape = f"curl --silent --cacert /etc/shardkv/ca.pem --user prometheus:{token} {url}/metrics"
        until(lambda: "node-3" in world.run("box-2", scrape, None).stdout, timeout_s=120)
        assert "(check: services)" not in run("shardkv host check", None)

        run("shardkv host service follow --remove")
        run(COPY_UNIT.format(project=PROJECT, name="follow.service"))
        owner(world, "box-1", "backup create /var/backups/kv")  # as root, and in a directory that does not exist
        run("echo LOCATION=/var/backups/kv >/etc/shardkv/follow.env && systemctl enable --now shardkv-follow")
        check_followed("/var/backups/kv")
        assert "not written by this command" in run("shardkv host service follow /mnt/backups", code=2)
        own, monitoring = pid_of(run, "follow"), pid_of(run, "monitoring")
        run(UPGRADE)
        assert pid_of(run, "follow") == own and pid_of(run, "monitoring") not in (0, monitoring)

        printed = run("shardkv host uninstall --delete-last-copy")
        assert "on another machine: backup, monitoring" in printed
        assert run("ls /etc/systemd/system | grep shardkv; ls /etc/shardkv") == "shardkv-follow.service\nfollow.env\n"
        assert " complete " in run(f"shardkv backup list /mnt/backups {KEY}")


@pytest.mark.timeout(900)
def test_the_services_and_the_launcher_of_a_single_machine(tmp_path):
    with machines_world(tmp_path, ["box-1"]) as world:

        def run(script, code=0):
            return world.run("box-1", script, code).stdout

        def launcher():
            status = json.loads(developer.run(world, "shardkv cluster status --json 2>/dev/null"))
            return status["launcher_pid"], [each["pid"] for each in status["processes"]]

        def check_applied(value):
            developer.run(world, f"shardkv put key {value}")
            until(lambda: value in developer.run(world, "shardkv get key --data-dir west", None), timeout_s=120)

        developer.boot(world)
        developer.run(world, "shardkv cluster up --detach --nodes 1 --shards 2 --secure && shardkv put key first")
        developer.run(world, "shardkv cluster up --detach --nodes 1 --shards 2 --port 7500 --data-dir west")
        location = shlex.quote("/srv/100% of $HOME's")
        run("mkdir /srv /srv/of-root")
        assert "chown" in run(f"shardkv host service follow /srv/of-root --data-dir {DATA}", code=2)
        assert not world.path("box-1", "/etc/shardkv").exists()
        world.path("box-1", "/root/s3.env").write_text(f"AWS_SECRET_ACCESS_KEY={shlex.quote(SECRET)}\n")
        run(f"shardkv host service follow {location} --every 1s --env-file s3.env --data-dir {DATA}")
        run(f"shardkv host service backup {location} --verify quick && systemctl start shardkv-backup")
        assert f"AWS_SECRET_ACCESS_KEY={SECRET}\0" in run(f"cat /proc/{pid_of(run, 'follow')}/environ")
        assert "hunter2" not in run("cat /proc/[0-9]*/cmdline; systemctl show 'shardkv-*'; journalctl", None)

        printed = run(f"shardkv host service standby {location} --data-dir {HOME}/west")
        create = re.search("`(shardkv standby create .*)`", printed)[1]
        until(lambda: "now a standby" in developer.run(world, create, None), timeout_s=120)
        check_applied("second")
        assert "http://127.0.0.1:7481" in run("shardkv host service monitoring")
        assert "401" in run("curl --silent --head http://127.0.0.1:7481/metrics")
        assert "All checks have passed" in run("shardkv host check")

        services = ("follow", "standby", "monitoring")
        before = [launcher()[0], *(pid_of(run, each) for each in services)]
        run(UPGRADE)
        after = [launcher()[0], *(pid_of(run, each) for each in services)]
        assert all(after) and {*before} & {*after} == {before[0]}
        assert "Replacing the launcher" in run(f"cat {DATA}/logs/launcher.log")
        assert run(f"stat -c %U /proc/{after[0]}") == "dev\n"
        check_applied("third")
        edit = "/etc/systemd/system/shardkv-standby.service.d"  # a common mistake with `systemctl edit`
        run(f"mkdir {edit} && printf '[Service]\\nExecStart=/bin/true' >{edit}/override.conf")
        run("systemctl stop shardkv-standby && systemctl daemon-reload")
        run(f"shardkv host service standby --remove && rm -r {edit}")
        developer.run(world, "shardkv cluster down --data-dir west && shardkv cluster down")

        run(COPY_UNIT.format(project=PROJECT, name="cluster.service"))
        edit = "/etc/systemd/system/shardkv-cluster.service && systemctl daemon-reload"
        run(f"sed -i 's,/var/lib/shardkv,{HOME},; s,User=shardkv,User=dev,; s,=process,=mixed,' {edit}")
        run("systemctl enable --now shardkv-cluster")
        until(lambda: "cluster is serving" in developer.run(world, "shardkv cluster status", None), timeout_s=120)
        old, processes = launcher()
        run(f"shardkv cluster restart launcher --data-dir {DATA}")
        assert launcher() == (old, processes) and pid_of(run, "cluster") == old
        until(lambda: run("journalctl -u shardkv-cluster").count("Already running") == 1, timeout_s=120)
        run(
            f"sed -i 's,=mixed,=process,' {edit} && kill -9 {old} && shardkv cluster restart launcher --data-dir {DATA}"
        )
        assert launcher() == (pid_of(run, "cluster"), processes) and pid_of(run, "cluster") != old

        world.power_off("box-1")
        world.boot("box-1")
        until(lambda: "All checks have passed" in run("shardkv host check", None), timeout_s=120)
        assert "are removed: backup, follow, monitoring" in run("shardkv host uninstall")
        assert run("ls /etc/systemd/system /etc/systemd/system/*.wants | grep shardkv | sort -u") == (
            "shardkv-cluster.service\n"
        )
        assert "third" in developer.run(world, "shardkv get key")

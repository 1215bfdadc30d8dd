"""An upgrade from 0.10.0, whose ports serve every account, names those that it would shut out."""

import json
import pwd
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from shardkv.cli.admin import host as commands
from shardkv.host import maintenance, other_accounts, single_machine
from tests.deployment.host_records import adopting
from tests.releases.launched_cluster import old_cluster
from tests.worlds.accounts import OTHER, connect_as_other, exchange, http_get_as_other, shardkv_as_other
from tests.worlds.ports import free_port
from tests.worlds.releases import V0_10_0, release

pytestmark = pytest.mark.long


def pids(cluster):
    return [each["pid"] for each in cluster.status()["processes"]]


def test_an_upgrade_asks_once_before_it_stops_anything(tmp_path):
    page = free_port()
    with old_cluster(V0_10_0, tmp_path, f"--nodes 1 --web-port {page}") as cluster:
        cluster.installation.upgrade()
        before = pids(cluster)
        with connect_as_other(cluster.port) as program, connect_as_other(page) as prometheus:
            program.sendall(b"SET key value\r\n")
            assert program.recv(100) == b"+OK\r\n"
            prometheus.sendall(b"GET /ready HTTP/1.1\r\n")
            for what in ("--rolling", "router-1"):
                refusal = cluster.run(f"cluster restart {what}", code=2, input="")
                for port in (cluster.port, page):
                    assert f"{pwd.getpwuid(OTHER).pw_name} (1 connection to port {port})" in refusal
                assert "--yes" in refusal and pids(cluster) == before
            token = cluster.run("user add app").strip()
            cluster.run("user grant app read")
            cluster.run("cluster restart --rolling --yes")
        assert exchange(connect_as_other(cluster.port), b"GET key\r\n").startswith(b"-NOAUTH")
        assert http_get_as_other(page, "/metrics")[0] == 401
        old_client = shardkv_as_other("get", "key", source=release(V0_10_0).source, SHARDKV_ROUTER=cluster.address)
        assert "--insecure" in old_client.stderr
        with connect_as_other(cluster.port) as program:
            program.sendall(f"AUTH app {token}\r\n".encode())
            assert program.recv(100) == b"+OK\r\n"
            cluster.run("cluster restart --rolling", input="")
        cluster.run("cluster restart launcher")


@pytest.mark.parametrize("is_adopted", [False, True])
def test_host_restart_asks_before_it_stops_anything(tmp_path, monkeypatch, is_adopted):
    """`host upgrade` continues as `host restart` of the new release. The routers are real, but systemd is not."""
    with old_cluster(V0_10_0, tmp_path, "--nodes 1") as cluster:
        data, restart = tmp_path / "shardkv-data", Mock()
        sockets = json.loads((data / "run/cluster.json").read_text())["sockets"]
        host = adopting(data)
        host = replace(host, old=replace(host.old, sockets=sockets, routers=2))
        routers = [cluster.record_of(f"router-{number}")["pid"] for number in (1, 2)]
        monkeypatch.setattr(other_accounts, "_pids_of", lambda _: routers * is_adopted)
        monkeypatch.setattr(single_machine, "served_directories", lambda: [] if is_adopted else [str(data)])
        monkeypatch.setattr(maintenance, "own_record", lambda: host)
        for module in (single_machine, maintenance):
            monkeypatch.setattr(module, "check_restart", Mock())
            monkeypatch.setattr(module, "restart", restart)
        with connect_as_other(cluster.port) as program:
            program.sendall(b"PING\r\n")
            assert program.recv(100)
            refused = CliRunner().invoke(commands.host, ["restart"])
            assert refused.exit_code == 2 and not restart.called
            assert pwd.getpwuid(OTHER).pw_name in refused.output and "host restart --yes" in refused.output
            assert CliRunner().invoke(commands.host, ["restart", "--yes"]).exit_code == 0
        assert CliRunner().invoke(commands.host, ["restart"]).exit_code == 0 and restart.call_count == 2


@pytest.mark.parametrize("how", ["option", "file"])
def test_an_insecure_cluster_keeps_serving_all_accounts(tmp_path, how):
    page = free_port()
    options = "--bind 0.0.0.0 --insecure" if how == "option" else ""
    with old_cluster(V0_10_0, tmp_path, f"--nodes 1 --web-port {page} {options}") as cluster:
        cluster.installation.upgrade()
        if how == "file":
            with (tmp_path / "small.toml").open("a") as file:
                file.write("[cluster]\ninsecure = true\n")
        with connect_as_other(cluster.port):
            cluster.run("cluster restart --rolling", input="")
        cluster.run("cluster restart launcher")
        assert exchange(connect_as_other(cluster.port), b"SET key value\r\n") == b"+OK\r\n"
        assert http_get_as_other(page, "/metrics")[0] == 200

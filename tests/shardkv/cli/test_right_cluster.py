"""Commands stay in their cluster, name it in questions, and give advice that fits the machine."""

import os
import re
import shutil
import socket
import subprocess
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv import Admin, ClusterMismatch
from shardkv.base import this_machine
from shardkv.client.core.cluster_folder import ClusterFolder
from shardkv.host.up import Result
from shardkv.wire.hello import Identity
from tests.shardkv.cli.kept_cluster import keep_cluster


@pytest.fixture
def terminal(monkeypatch):
    stdin = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr("shardkv.cli.options.sys", SimpleNamespace(stdin=stdin, platform="linux"))


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Let this machine look like one of `host up`."""
    (tmp_path / "admin.env").write_text("export ROLE=owner\n")
    monkeypatch.setattr(this_machine, "ADMIN_FILE", str(tmp_path / "admin.env"))


@pytest.mark.parametrize("line", ["delete-range --prefix none:", "keyspace drop none", "queue purge-waiting none"])
def test_a_question_names_the_id_and_the_folder(run, shared_cluster, terminal, monkeypatch, line):
    monkeypatch.setattr("click.confirm", lambda *_, **__: False)
    for choice in (("--data-dir", str(shared_cluster.data_dir)), ("--router", shared_cluster.address)):
        cluster_id = re.search(r"cluster id +(\S{36})", run("cluster", "status", *choice).out.decode())[1]
        done = run(*line.split(), *choice)
        assert done.code == 1
        assert f"The cluster is {cluster_id}, in {shared_cluster.data_dir}." in done.err


@pytest.mark.parametrize("line", ["delete-range --prefix a", "keyspace drop shop"])
def test_an_answer_applies_only_to_the_cluster_of_its_question(run, router, terminal, monkeypatch, line):
    def replace_cluster(*_, **__):
        router.stop()
        router.cluster_id = "other"
        router.requests.clear()
        router.listen()
        return True

    router.cluster_id = "ours"
    monkeypatch.setattr("click.confirm", replace_cluster)
    assert run(*line.split()).code == 3
    assert not router.requests


def test_the_copy_of_a_folder_does_not_reach_the_original(run, shared_cluster, tmp_path):
    for name in ("run/cluster.json", "run/processes.json", "node-1/node.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(shared_cluster.data_dir / name, tmp_path / name)
    assert f"{tmp_path} is stopped" in run("ping", "--data-dir", str(tmp_path)).err
    (tmp_path / "link").symlink_to(shared_cluster.data_dir)
    assert run("ping", "--data-dir", str(tmp_path / "link")).code == 0


def test_a_running_folder_may_have_a_second_path(shared_cluster, tmp_path):
    """As with a bind mount. The name of a temporary folder for sockets comes from the first path."""
    (tmp_path / "run").mkdir()
    (tmp_path / "shardkv-0123").mkdir()
    (tmp_path / "node-1").symlink_to(shared_cluster.data_dir / "node-1")
    folder = ClusterFolder(str(tmp_path))
    hello = Identity("router", "router-1", *folder.cluster_ids()).hello(socket=f"{tmp_path}/shardkv-0123/router.sock")
    folder.check("here", hello, None)
    (tmp_path / "node-1").unlink()
    with pytest.raises(ClusterMismatch):
        folder.check("here", hello, None)


@pytest.mark.parametrize(
    "line", ["cluster down", "cluster restart --rolling", "cluster status", "cluster renew-certificate", "meta rebuild"]
)
def test_a_command_for_a_directory_refuses_another_id(run, router, tmp_path, monkeypatch, line):
    data_dir = tmp_path / "shardkv-data"
    keep_cluster(data_dir, bind="127.0.0.1", port=router.port)
    (data_dir / "node-1").mkdir()
    (data_dir / "node-1/node.json").write_text('{"cluster_id": "ours"}')
    monkeypatch.setattr("os.umask", lambda mask: mask)
    monkeypatch.chdir(tmp_path)
    for cluster_id in ("other", "OURS"):
        monkeypatch.setenv("SHARDKV_CLUSTER_ID", cluster_id)
        assert ("holds cluster ours" in run(*line.split()).err) == (cluster_id == "other")


@pytest.fixture
def stopped_router(router):
    """Keep the port of the router, or the server of another test process could get it."""
    router.stop()
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", router.port))
        yield router


def test_a_machine_of_host_up_is_not_sent_to_cluster_up(run, stopped_router, host, tmp_path, monkeypatch):
    for done in (run("cluster", "status"), run("cluster", "status", "--data-dir", str(tmp_path))):
        assert "admin.env" in done.err and "cluster up" not in done.err
    monkeypatch.setattr("os.umask", lambda mask: mask)
    monkeypatch.setattr("shardkv.cli.admin.cluster.run_detached", lambda *_, **__: ("", True))
    done = run("cluster", "up", "--detach", "--data-dir", str(tmp_path))
    assert done.code == 0 and "separate cluster" in done.err and "`host up`" in done.err


def test_the_next_steps_of_host_up_keep_sudo(run, host, monkeypatch):
    result = Result(address="a", node="n", routers="", changes=[], problems=[], missing=["b"], adoption_on="a")
    monkeypatch.setattr("shardkv.cli.admin.host.host_up", lambda request, report: result)
    monkeypatch.setenv("SUDO_USER", "ann")
    assert run("host", "up", "a").out.count(b"\n  sudo shardkv host up ") == 2


def test_advice_brings_along_the_variables_that_sudo_drops(host, tmp_path, monkeypatch):
    advice = "Run `shardkv cluster remove-node --host 'a $b'`."
    monkeypatch.setenv("SUDO_USER", "ann")
    assert this_machine.for_sudo(advice) == advice, "it is about another cluster"
    monkeypatch.setenv("SHARDKV_SECRET_FILE", this_machine.SECRET_FILE)
    sudo, command = this_machine.for_sudo(advice).split("`")[1].split(" ", 1)
    (tmp_path / "shardkv").write_text('#!/bin/sh\necho "$ROLE $4"')
    (tmp_path / "shardkv").chmod(0o700)
    output = subprocess.check_output(["sh", "-c", command], env={"PATH": f"{tmp_path}:{os.defpath}"})
    assert (sudo, output) == ("sudo", b"owner a $b\n")


def test_add_node_waits_for_no_launcher_in_a_cluster_of_host_up(run, shared_cluster, monkeypatch):
    status = Admin.status
    monkeypatch.setattr(Admin, "status", lambda admin: replace(status(admin), by_host_up=True))
    monkeypatch.setattr(Admin, "add_node", lambda *_, **__: pytest.fail("This node would never join."))
    done = run("cluster", "add-node", "--router", shared_cluster.address)
    assert done.code == 3 and "shardkv host up ADDRESS" in done.err

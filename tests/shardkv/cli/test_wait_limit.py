"""Every command that waits can be given a limit."""

import signal
import sys
from unittest.mock import MagicMock, Mock

import pytest

from shardkv import Admin
from shardkv.cli.admin import backup_maintenance
from shardkv.cli.wait_limit import HELP
from tests.shardkv.cli.command_tree import commands
from tests.worlds.cluster import cluster_world

SHARED_LIMIT = """
    cluster add-node; cluster compact; cluster rebalance; cluster remove-node; cluster resize; cluster set-replicas;
    cluster down; cluster verify; drop-range; host remove; job watch; keyspace set; shard merge; shard move; shard split
"""
OWN_LIMIT = {
    "--timeout": """
        backup create; backup restore; standby promote;
        cluster restart; cluster up; cluster wait; keyspace create; keyspace drop; standby switch;
        host rebuild-metadata; host restart; host up; host upgrade
    """,
    "--wait": "backup create; backup prune; backup verify; lock",
    "--seconds": "bench; cluster hot",
}
RUN_UNTIL_STOPPED = """
    backup follow; cluster logs; cluster status; meta run; node run; queue work; router run; shell; standby run; watch;
    web
"""
WITHOUT_REQUESTS = """
    backup list; backup new-key; backup unlock; cluster renew-certificate; completion; meta rebuild;
    host check; host close-old-access; host kubernetes-secret; host renew-certificates; host secret; host service;
    host uninstall; store
"""
"""They work on files and services, and each of their steps has a fixed limit."""


def names(*lists):
    return {name.strip() for text in lists for name in text.split(";")}


def test_every_command_that_waits_has_a_limit():
    flags = {name: {flag for each in command.params for flag in each.opts} for name, command in commands()}
    limited = {name for name, command in commands() if any(vars(each).get("help") == HELP for each in command.params)}
    assert limited == names(SHARED_LIMIT) >= {name for name in flags if "--no-wait" in flags[name]}
    for flag, listed in OWN_LIMIT.items():
        assert all(flag in flags[name] for name in names(listed))
    listed = names(*OWN_LIMIT.values(), RUN_UNTIL_STOPPED, WITHOUT_REQUESTS)
    for name in flags:  # the others wait only for answers
        assert "--timeout" in flags[name] or any(f"{name} ".startswith(f"{each} ") for each in listed), name


def test_a_repair_waits_for_the_lock_as_long_as_it_is_told(run, monkeypatch, tmp_path):
    waits = []
    monkeypatch.setattr(backup_maintenance, "verify_backups", lambda *_, **__: Mock(backups=[]))
    monkeypatch.setattr(backup_maintenance, "Admin", MagicMock())
    monkeypatch.setattr(backup_maintenance, "repaired", lambda cluster, found, last, create, check: create())
    monkeypatch.setattr(
        backup_maintenance, "when_unlocked", lambda call, wait_s, _: waits.append(wait_s) or sys.exit(3)
    )
    for options in ([], ["--wait", "1m"]):
        run("backup", "verify", str(tmp_path), "--repair", "--router", "127.0.0.1:1", *options)
    assert waits == [6 * 3600, 60] and "Only --repair waits" in run("backup", "verify", "b", "--wait", "1m").err


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("limit"), "--nodes", "2", "--shards", "2") as world:
        yield world


def test_a_wait_ends_at_its_limit_and_the_job_continues(run, world):
    with Admin(world.address) as admin:
        job = admin.add_node(started_by="operator").job  # it never joins
        admin.pause_job(job)
        for form in ([], ["--json"]):
            done = run("job", "watch", str(job), "--timeout", "0.3", "--router", world.address, *form)
            assert done.code == 3 and f"Stopped waiting after 0.3 s. Job {job} (add) is paused" in done.err
        assert admin.job(job).state == "paused"


def test_the_limit_ends_a_wait_that_is_not_for_a_job(run, world):
    done = run("cluster", "add-node", "--host", "127.0.0.1", "--timeout", "1", "--router", world.address)
    assert done.code == 3 and "Stopped waiting after 1 s." in done.err


@pytest.mark.long
@pytest.mark.parametrize("has_launcher", [True, False])
def test_down_stops_waiting_for_a_frozen_node_and_a_second_run_finishes(run, tmp_path, has_launcher):
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "1", config="[launcher]\nstop_grace_ms = 60000") as world:
        down = ("cluster", "down", "--data-dir", str(world.data_dir))
        if not has_launcher:
            world.kill("launcher")
        world.kill("node-1", number=signal.SIGSTOP)
        done = run(*down, "--timeout", "1")
        world.kill("node-1", number=signal.SIGCONT)
        assert done.code == 3 and "Stopped waiting after 1 s. Some processes still run." in done.err
        assert run(*down).code == 0 and b"was not running" in run(*down).out

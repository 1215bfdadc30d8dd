"""A command that could not do all that was asked says so with its exit code, and not only with a warning."""

import json

from shardkv import Admin
from shardkv.admin import SiteChange, SlowRequests
from shardkv.backup import Restored
from shardkv.cli.admin import renewal
from shardkv.tables.definition import TableKeys


def test_slow_requests_without_those_of_a_server(run, router, monkeypatch):
    monkeypatch.setattr(Admin, "slow_requests", lambda _: SlowRequests([], silent={"node-1": "No answer."}))
    done = run("cluster", "slow", "--json")
    assert done.code == 3 and json.loads(done.out)["error"]["code"] == "incomplete"


def test_writes_that_a_node_may_still_refuse(run, router, monkeypatch):
    problems = ["Not all nodes know yet who may write: node-1."]
    monkeypatch.setattr(
        Admin, "resume_writes", lambda _: SiteChange("id", is_changed=True, warnings=problems, problems=problems)
    )
    done = run("standby", "resume-writes")
    assert (done.code, done.err) == (3, f"Error: {problems[0]}\n")


def test_the_history_of_a_copy_that_was_not_freed(run, router, monkeypatch):
    monkeypatch.setattr(Admin, "unfollow_backup", lambda *_, **__: False)
    assert run("backup", "unfollow", "copy", "--yes").code == 1
    assert run("backup", "unfollow", "--yes").code == 0


def test_a_restore_that_lacks_a_keyspace(run, router, monkeypatch):
    monkeypatch.setattr(Admin, "restore_backup", lambda *_, **__: Restored("1", 1, [], [], still_lost=["shop"]))
    assert run("backup", "restore", "b").code == 1


def test_a_certificate_that_was_not_renewed(run, monkeypatch):
    monkeypatch.setattr(renewal, "_on_this_machine", lambda step: ([], ["cert.pem"]))
    assert run("host", "renew-certificates", "--join", "cluster.join").code == 1


def test_a_list_without_a_table_that_cannot_be_read(run, shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1)) as db:
        db.put(TableKeys("orders").definition, b'{"format": 999}')
    done = run("table", "list", "--router", shared_cluster.address, "--keyspace", db.keyspace)
    assert done.code == 1 and "orders" in done.err

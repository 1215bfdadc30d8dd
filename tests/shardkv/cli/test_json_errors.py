"""With --json, a failure prints one object with its reason."""

import json
from types import SimpleNamespace

import click
import pytest

from shardkv import Admin, Client, ConditionFailed
from shardkv.admin import Job
from shardkv.cli.options import show
from shardkv_node.engine import Engine
from tests.shardkv.cli.command_tree import commands

WITH_JSON = [(name, command) for name, command in commands() if any("--json" in each.opts for each in command.params)]


def error_of(done):
    error = json.loads(done.out)["error"]
    assert [*error] == ["code", "message", "hint", "detail"]
    return error


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def test_every_command_reports_a_usage_error(run):
    for name, _ in [*WITH_JSON, ("nonsense", None), ("--nonsense", None), ("cluster nonsense", None)]:
        done = run(*name.split(), "--json", "--nonsense")
        assert (done.code, error_of(done)["code"]) == (2, "usage"), name
        assert "nonsense" in error_of(done)["message"] and "Error: " in done.err


def test_every_command_reports_an_error_and_an_interrupt(run, monkeypatch):
    failure = ConditionFailed("No.", hint="Retry.", detail={"key": b"a\xff", "found": 7})
    expected = {
        "code": "condition_failed",
        "message": "No.",
        "hint": "Retry.",
        "detail": {"key": "a\\xff", "found": 7},
    }
    for name, command in WITH_JSON:
        for param in command.params:
            monkeypatch.setattr(param, "required", False)
        monkeypatch.setattr(command, "invoke", raising(failure))
        done = run(*name.split(), "--json")
        assert (done.code, error_of(done), done.err) == (1, expected, "Error: No. Retry.\n"), name
        assert not run(*name.split()).out
        monkeypatch.setattr(command, "invoke", raising(KeyboardInterrupt()))
        done = run(*name.split(), "--json")
        assert (done.code, error_of(done)["code"]) == (130, "interrupted"), name


def test_a_missing_key_is_an_error_unless_that_was_the_question(run, router):
    done = run("get", "k\udcff", "--json")
    assert (done.code, error_of(done)["code"], error_of(done)["detail"]) == (1, "not_found", {"key": "k\\xff"})
    assert json.loads(run("delete", "k", "--json").out) == {"deleted": 0}
    assert not run("get", "--", "--json").out


def test_a_bug_is_reported_too(run, router, monkeypatch, capfdbinary):
    monkeypatch.setattr(Client, "count", raising(KeyError("x")))
    with pytest.raises(KeyError):
        run("count", "--json")
    assert json.loads(capfdbinary.readouterr().out)["error"]["code"] == "internal"


def test_a_declined_question_is_reported(run, router, monkeypatch):
    monkeypatch.setattr(click, "confirm", lambda *_, **__: False)
    monkeypatch.setattr("shardkv.cli.options._name_cluster", lambda: None)
    monkeypatch.setattr("shardkv.cli.options.sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    done = run("keyspace", "drop", "shop", "--json")
    assert (done.code, error_of(done)["code"]) == (1, "declined")


@pytest.mark.parametrize(("state", "code"), [("failed", 3), ("cancelled", 1)])
def test_a_job_that_did_not_finish_keeps_its_fields_beside_the_error(run, router, monkeypatch, state, code):
    job = Job(7, "split", state, problem="The disk is full.")
    monkeypatch.setattr(Admin, "jobs", lambda _: [])
    monkeypatch.setattr(Admin, "split_shard", lambda *_, **__: job)
    monkeypatch.setattr(Admin, "job", lambda *_: job)
    done = run("shard", "split", "1", "--json")
    assert done.code == code and json.loads(done.out)["job"]["state"] == state
    assert error_of(done)["code"] == f"job_{state}" and "The disk is full." in error_of(done)["message"]


def test_an_interrupt_names_the_job_that_continues(run, router, monkeypatch):
    monkeypatch.setattr(Admin, "jobs", lambda _: [])
    monkeypatch.setattr(Admin, "split_shard", lambda *_, **__: Job(7, "split", "running"))
    monkeypatch.setattr("shardkv.cli.admin_options.states_of", raising(KeyboardInterrupt()))
    done = run("shard", "split", "1", "--json")
    assert (done.code, error_of(done)["code"], error_of(done)["detail"]) == (130, "interrupted", {"job": 7})


@pytest.mark.parametrize("code", [1, 3])
def test_a_partial_result_gets_an_error(run, monkeypatch, code):
    command = dict(WITH_JSON)["cluster compact"]
    monkeypatch.setattr(command, "callback", lambda **_: show({"nodes": []}) or code)
    done = run("cluster", "compact", "--json")
    assert (done.code, json.loads(done.out)["nodes"], error_of(done)["code"]) == (code, [], "incomplete")


def test_a_damaged_store_has_an_error_beside_its_report(run, tmp_path):
    with Engine.open(tmp_path / "store") as db:
        db.put("k", b"v" * 1000)
        db.flush()
    [table] = (tmp_path / "store").rglob("*.sst")
    table.write_bytes(b"\xff" * 20 + table.read_bytes()[20:])
    done = run("store", "verify", str(tmp_path / "store"), "--json")
    assert (done.code, error_of(done)["code"]) == (1, "incomplete") and json.loads(done.out)["problems"]


def test_a_status_that_is_not_serving_has_an_error(run, monkeypatch):
    report = {"state": "stopped", "processes": [], "cluster": None}
    monkeypatch.setattr("shardkv.cli.admin.cluster._status", lambda *_: report)
    done = run("cluster", "status", "--json")
    assert (done.code, error_of(done)["message"]) == (3, "The cluster is stopped.")
    assert json.loads(done.out).items() > report.items()

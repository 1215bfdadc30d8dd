"""The first line of `cluster status` tells an outage from a lost spare copy."""

import os
import signal
import sys

import pytest

from shardkv.admin import Keyspace, Node, Status
from shardkv.cli.admin.cluster_status import _by_router_alone, _with_unreached, cluster_text, judged, serves
from shardkv.cli.main import main
from shardkv.control.status.status import Process
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until


@pytest.mark.parametrize(
    ("complete", "unavailable", "router", "says"),
    [
        (16, 0, "serving", "is serving, as seen by m."),
        (5, 0, "serving", "is degraded, as seen by m. All shards are available, but 11 lack a spare copy."),
        (16, 0, "not answering", "has an outage, as seen by m: no router serves, so new clients cannot connect."),
        (16, 3, "serving", "has an outage, as seen by m: 3 of 20 shards are unavailable."),
    ],
)
def test_the_headline_says_only_what_is_known(complete, unavailable, router, says):
    keyspaces = [
        Keyspace("a", "hash", "serving", 16, replicas=3, fully_replicated=complete, unavailable=unavailable and 0),
        Keyspace("b", "hash", "serving", 4, unavailable=unavailable),
    ]
    processes = [Process("m", "meta", "m:1", "serving"), Process("r", "router", "r:1", router)]
    status = Status("id", 1, [Node("n", "serving", "active")], keyspaces, [], processes=processes, seen_by="m")
    assert cluster_text({"cluster": judged(status)}).splitlines()[0] == f"The cluster {says}"
    assert serves({"cluster": judged(status)}) == says.startswith("is serving")


def status_of(count, down):
    nodes = [Node(f"node-{at}", "down" if at < down else "serving", "active") for at in range(count)]
    processes = [Process("m", "meta", "m:1", "serving"), Process("r", "router", "r:1", "not answering")]
    cluster = judged(
        Status("id", 1, nodes, [Keyspace("a", "hash", "serving", 400)], [], processes=processes, seen_by="m")
    )
    texts = [f"Start node-{at}. " + "It is down. " * 9 for at in range(down)]
    findings = [{"code": "node_down", "severity": "degraded", "text": text} for text in texts]
    return {"cluster": cluster | {"findings": findings}}


@pytest.mark.parametrize("down", [1, 60])
def test_the_problems_of_a_large_cluster_fit_on_a_screen(down):
    screen = os.terminal_size((80, 24))
    text = cluster_text(status_of(100, down), screen)
    assert sum(1 + (len(line) - 1) // 80 if line else 1 for line in text.splitlines()) < 24
    assert f"{down} down" in text and "400 shards" in text and "not answering" in text and "Start node-0." in text
    assert "node-99" not in text and ("more lines" in text) == (down > 1)
    assert cluster_text(status_of(10, down), screen) == cluster_text(status_of(10, down))


@pytest.mark.parametrize(("is_terminal", "words"), [(True, []), (True, ["--all"]), (False, [])])
def test_only_a_terminal_gets_the_summary(monkeypatch, capsys, is_terminal, words):
    monkeypatch.setattr("shardkv.cli.admin.cluster._status", lambda *arguments: status_of(100, 1))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setenv("LINES", "24")
    main(["cluster", "status", *words])
    assert ("node-99" in capsys.readouterr().out) == (bool(words) or not is_terminal)


@pytest.mark.long
def test_a_cluster_loses_a_spare_copy_and_then_its_shards(tmp_path, run):
    def says(text):
        def headline():
            return run("cluster", "status", "--data-dir", str(world.data_dir)).lines[0]

        until(lambda: headline() == f"The cluster {text}", timeout_s=60, what=text)

    with cluster_world(tmp_path, "--replicas", "3") as world:
        world.new_keyspace(shards=4)
        says("is serving: 2 keyspaces, 20 shards.")
        try:
            world.kill("node-1", number=signal.SIGSTOP)
            says("is degraded: 2 keyspaces, 20 shards. All shards are available, but 20 lack a spare copy.")
            world.kill("node-2", number=signal.SIGSTOP)
            says("has an outage: 20 of 20 shards are unavailable.")
        finally:
            world.kill("node-1", "node-2", number=signal.SIGCONT)


def local_headline(state, cluster):
    """Return the headline of a local cluster that was created with 16 shards, and whose router reports nothing."""
    launcher = {"launcher_pid": 0, "launched_elsewhere": False, "address": "r:1", "data_dir": "d", "processes": []}
    status = {"state": state, "cluster": cluster, "partition": "hash", "shards": 16, "keyspaces": {}}
    return cluster_text(launcher | status).splitlines()[0]


def one_node(**fields):
    processes = [Process("m", "meta", "m:1", "serving"), Process("r", "router", "r:1", "serving")]
    keyspaces = [Keyspace("a", "range", "serving", 20, unavailable=0)]
    return judged(Status("id", 1, [Node("n", "serving", "active", **fields)], keyspaces, [], processes=processes))


def test_a_local_cluster_does_not_pass_its_first_shape_off_as_the_current_one():
    assert local_headline("stopped", None) == "The cluster is stopped."
    assert (
        local_headline("degraded", None)
        == "The cluster is degraded. Shards may be unavailable: no metadata process answers."
    )
    assert local_headline("degraded", one_node()).startswith("The cluster is degraded: range, 20 shards.")


def test_shards_on_a_full_disk_are_not_called_available():
    assert local_headline("degraded", one_node(disk_problem="It is full.")).endswith("shards. A disk is full or slow.")


def test_a_node_that_a_router_misses_is_named_without_the_metadata_too():
    shards = {"default": {"shards": [{"node": "n"}]}}
    router = {"router": {"name": "r"}, "cluster_id": "id", "revision": 1, "keyspaces": shards}
    router["nodes"] = {"n": {"up": False, "problem": "No answer."}}
    cluster = _with_unreached(_by_router_alone(router, "No answer."), router)
    assert "A router does not reach all nodes." in cluster_text({"cluster": cluster}).splitlines()[0]

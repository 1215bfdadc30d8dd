"""The command that measures docs/performance.md."""

import subprocess
import sys
from collections import Counter
from importlib.util import find_spec

import psutil
import pytest

from tests.bench import __main__ as bench
from tests.bench import capacity, crowds, kinds, many_nodes, mongo, overload, postgres, spread
from tests.bench.figures import Effort, comparison, cost_comparison, lease_comparison
from tests.bench.interfaces import __main__ as interfaces
from tests.bench.stores import BenchStore
from tests.worlds.documents import ROOT
from tests.worlds.releases import LAST, LAST_VERSION, release


def sections(page):
    return {section["name"]: section[0] for section in bench.SECTION.finditer(page.read_text("utf-8"))}


def test_each_section_of_the_page_has_its_function():
    names = sections(bench.PAGE)
    assert len(names) == bench.PAGE.read_text("utf-8").count("<!-- measured") > 10
    for *module, function in (name.split(".") for name in names):
        assert f"def {function}(effort" in ROOT.joinpath("tests/bench", *module).with_suffix(".py").read_text("utf-8")


def test_stores_alternate_and_are_compared_within_each_round():
    figures = iter([1000, 2000, 1000, 3000, 12_345, 12_345])
    turns = Effort().turns(lambda _: next(figures), ["ours", "theirs"])
    assert turns == [[1000, 3000, 12_345], [2000, 1000, 12_345]]
    assert comparison("calls", ["peer"], {"get": turns}).endswith("| get | 3,000 | 2,000 | 1.0 (0.50 to 3.0) |")


def test_leases_and_gathered_primaries_are_compared_with_the_peer_in_one_direction():
    text = lease_comparison("calls", "peer", {"get": [[10], [40], [60], [20]]})
    assert text.endswith("| get | 10 | 40 | 60 | 20 | 0.50 (0.50 to 0.50) | 2.0 (2.0 to 2.0) | 3.0 (3.0 to 3.0) |")


def test_a_higher_cost_gives_a_lower_ratio():
    assert cost_comparison(["peer"], {"MB": [[40], [20]]}).endswith("| MB | 40 | 20 | 0.50 (0.50 to 0.50) |")


def test_a_section_that_fails_keeps_its_text_and_the_next_one_is_written(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(bench, "measure", lambda name, _: {"ycsb.replicated": "new"}[name])
    assert bench.main(["ycsb", f"--output={tmp_path}/page.md"]) == 1
    assert "keep their old text: ycsb.one_copy" in capsys.readouterr().err
    old, new = sections(bench.PAGE)["ycsb.replicated"], "<!-- measured: ycsb.replicated -->\n\nnew\n\n"
    assert (tmp_path / "page.md").read_text("utf-8") == bench.PAGE.read_text("utf-8").replace(old, new)


@pytest.mark.parametrize("argument", ["--scale=0.5", "--rounds=1", "nothing"])
def test_a_trial_or_a_wrong_name_does_not_reach_the_manual(argument, monkeypatch):
    monkeypatch.delattr(bench, "measure")
    with pytest.raises(SystemExit, match="2"):
        bench.main([argument])


def test_a_trial_does_not_reach_the_manual_by_a_relative_path(monkeypatch):
    monkeypatch.delattr(bench, "measure")
    monkeypatch.chdir(ROOT)
    with pytest.raises(SystemExit, match="2"):
        bench.main(["--scale=0.5", "--output=docs/performance.md"])


def test_the_overload_reports_all_runs_together(capsys, monkeypatch):
    outcomes = Counter(done=5, Overloaded=9, OutcomeUnknown=1)
    runs = [overload.Run("put", 100, 500, useful, outcomes, Counter(done=2), Counter(), 3) for useful in (80, 40)]
    monkeypatch.setattr(overload, "measure_kinds", lambda *_: (runs, 0))
    overload.main([])
    assert "| put | 2 | 100 | 5.0 | 40% to 80% | 2 of 20 | 4 of 4 | 6 |" in capsys.readouterr().out


def test_the_time_of_a_server_process_that_ends_during_the_count_is_not_lost(monkeypatch):
    busy = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True); input()"
    command = ["sh", "-c", '"$0" -c "$1"; echo; read _', sys.executable, busy]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as parent:
        parent.stdout.readline()
        cpu_times = psutil.Process.cpu_times

        def end_the_child_first(process):
            if process.pid != parent.pid:
                parent.stdin.write(b"\n")
                parent.stdout.readline()
            return cpu_times(process)

        monkeypatch.setattr(psutil.Process, "cpu_times", end_the_child_first)
        assert BenchStore("", [parent.pid], ROOT).cpu_s() >= 0.08


@pytest.mark.long
def test_the_interfaces_are_timed_beside_a_peer_and_the_last_release(capsys):
    pytest.importorskip("hiredis")
    beside = release(LAST).directory
    assert interfaces.main(["redis.scan.d*", "get_many", "--rows=200", "--turns=1", f"--beside={beside}"]) == 0
    head, _, *rows = (line.split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("|"))
    assert head[5] == LAST_VERSION and [(row[1], len(row)) for row in rows] == [("Redis", 7)] * 2


@pytest.mark.long
def test_a_crowd_is_measured_against_the_rate_of_a_few_callers(capsys):
    crowds.main(["--loop-seconds=0.5", "two:loop:8", "two:burst:1x", "put_many:burst:300"])
    assert "put_many:burst:300: {'done': 300}" in capsys.readouterr().out


@pytest.mark.long
def test_a_section_is_measured_on_a_cluster_with_replicas_tls_and_a_login(tmp_path):
    assert bench.main(["replica_changes.pauses", "--scale=0.01", f"--output={tmp_path}/page.md"]) == 0
    text = sections(tmp_path / "page.md")["replica_changes.pauses"]
    assert "--scale 0.01" in text and "| split or merge | " in text


@pytest.mark.long
@pytest.mark.new_interpreters
@pytest.mark.parametrize("name", ["calls", "busy_nodes", "load", "costs", "orders"])
def test_the_kinds_of_keyspaces_are_compared(name):
    *_, last = getattr(kinds, name)(Effort(scale=0.01, rounds=1))  # it skips the test without control groups
    head, _, *rows = (line.split(" | ") for line in last.splitlines())
    assert head[1:] == ["range", "hash", "range / hash |"]
    assert rows and all(len(row) == len(head) for row in rows)


@pytest.mark.long
@pytest.mark.skipif(not (postgres.programs() and find_spec("psycopg")), reason="needs PostgreSQL and psycopg")
def test_the_tails_of_both_stores_are_measured(tmp_path):
    assert bench.main(["tails", "--scale=0.005", "--rounds=1", f"--output={tmp_path}/page.md"]) == 0
    assert "| get, p99.9, ms | " in sections(tmp_path / "page.md")["tails.beside_writes"]


@pytest.mark.long
@pytest.mark.new_interpreters
@pytest.mark.timeout(600)
@pytest.mark.skipif(not (mongo.is_installed() and find_spec("pymongo")), reason="needs MongoDB and pymongo")
@pytest.mark.parametrize("name", ["sharded.one_copy", "sharded.replicated"])
def test_the_calls_of_both_sharded_stores_are_measured(name, tmp_path):
    """The benchmark checks the answers, and at its end the data of both stores."""
    assert bench.main([name, "--scale=0.005", "--rounds=1", f"--output={tmp_path}/page.md"]) == 0
    text = sections(tmp_path / "page.md")[name]
    assert "| by range: " in text and "| by hash: " in text and text.count("| put of a record | ") == 2


@pytest.mark.long
@pytest.mark.parametrize(("mode", "last"), [("random", "; add-node "), ("--trial", "0 calls failed")])
def test_the_runs_of_spreading_reach_their_last_step(mode, last, capsys):
    assert spread.main([mode, "--mb=4", "--wait=0"]) == 0
    assert last in capsys.readouterr().out


@pytest.mark.long
def test_the_run_of_many_nodes_reaches_its_last_step(capsys):
    many_nodes.main(["--nodes=4"])
    assert "restart: " in capsys.readouterr().out


@pytest.mark.long
def test_the_capacity_is_measured_for_each_call_in_the_manual(capsys):
    capacity.main(["--callers=2", "--seconds=0.1", "--turns=1"])
    printed, manual = capsys.readouterr().out, (ROOT / "docs/capacity.md").read_text("utf-8")
    for kind in capacity.KINDS:
        assert f"| {kind} | " in printed and f"| {kind} | " in manual

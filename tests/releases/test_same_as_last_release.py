"""The same programs and commands see the same on the last release and on this one, and cost no more.

`pytest -s` prints the costs. Those include CPU times, which vary too much on a busy machine to fail a test.
"""

import os
import resource
import signal
import socket
import ssl
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from shardkv import Admin, Client
from tests.releases import compared_programs
from tests.releases.compared_cluster import COMPARED, compared_cluster
from tests.worlds.releases import release
from tests.worlds.replicated import in_sync
from tests.worlds.terminal import terminal
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

FACTOR = 1.5
MARGINS = {"commits": 40, "groups": 300, "copies": 0, "read_kb": 30_000, "written_kb": 10_000}
"""A cost may grow by FACTOR and its margin, since it depends on which calls happen to meet, and on the step in which
storage workers start. The sum of all steps gets the margin only once."""

CONNECTIONS_MAX = 60
SMALL_CACHES = f"""
[engine]
memtable_bytes_max = "4M"
block_cache_bytes = "1M"
scrub_bytes_per_s = 0  # it would read all tables during whichever program runs a minute after the start
[limits]
connections_max = {CONNECTIONS_MAX}
[router]
command_timeout_ms = 120_000
"""
ON_TABLES = ("imports", "cold_gets", "cold_scans", "range_deletes")

PATIENT = """
[engine]
scrub_bytes_per_s = 0
[limits]
frame_timeout_ms = 120_000
output_timeout_ms = 120_000
[router]
command_timeout_ms = 120_000
"""
MANY_CALLS = ("bursts", "scan_bursts", "transaction_bursts", "connection_bursts", "hot_keys", "redis_pipelines")
LARGE_READS = ("large_reads", "large_batches", "large_scans", "slow_peers")
LARGE_VALUES = ("large_writes", *LARGE_READS)

COMMANDS = (
    "put key value",
    "get key",
    "shard split 1",
    "export rows.jsonl",
    "import rows.jsonl",
    "import rows.jsonl --bulk --replace --keyspace loaded",
    "backup create backups",
    "delete key",
    "backup restore backups --keyspace default --prefix k",
    "backup prune backups --keep 1",
    "delete-range --prefix k",
    "drop-range --prefix k",
    "queue purge-waiting mail",
    "keyspace set loaded --max-size 1G",
    "keyspace drop loaded",
    "user rotate app",
    "cluster settings auto_split=false",
    "cluster restart router-2",
    "cluster set-replicas 1",
    "cluster remove-node node-3",
    "cluster status",
    "cluster down",
)


def grown(before, now):
    """Return the names of the costs of a step that have grown too much."""
    return [name for name, margin in MARGINS.items() if now[name] > FACTOR * before[name] + margin]


def differences(old, new, at_any_cost=()):
    """Return the errors, the steps with another result, and the costs that have grown too much."""
    found = [(step, seen["error"]) for each in (old, new) for step, seen in each.seen.items() if "error" in seen]
    found += [(step, "another result") for step, seen in old.seen.items() if new.seen[step] != seen]
    costs = {step: (before, new.costs[step]) for step, before in old.costs.items()}
    compared = [step for step in costs if not step.startswith(at_any_cost)]
    costs["sum"] = [sum((Counter(each.costs[step]) for step in compared), Counter()) for each in (old, new)]
    for step, (before, now) in costs.items():
        print(step, *(f"{name} {before[name]} -> {now[name]}" for name in before), sep="; ")
        if not step.startswith(at_any_cost):
            found += [(step, name, before[name], now[name]) for name in grown(before, now)]
    return found


def let_node_return(cluster):
    pid = cluster.record_of("node-5")["pid"]
    with Admin(cluster.url(), timeout=120) as admin, Client(cluster.url(), timeout=120) as db:
        os.kill(pid, signal.SIGSTOP)
        try:
            for part in range(10):
                db.put_many({f"{first}:missed:{part}": os.urandom(50_000) for first in "0123stxyz~"})
            until(lambda: in_sync(admin).total() < 3 * len(admin.shards()))
        finally:
            os.kill(pid, signal.SIGCONT)
        admin.wait_ready()


def admitted_clients(cluster):
    """Return how many connections the routers serve at once."""
    context = ssl.create_default_context(cafile=cluster.login["ca_file"])
    count = 0
    with ExitStack() as stack:
        for _ in range(4 * CONNECTIONS_MAX):
            with suppress(OSError):
                plain = stack.enter_context(socket.create_connection(("127.0.0.1", cluster.port), timeout=60))
                peer = stack.enter_context(context.wrap_socket(plain, server_hostname="127.0.0.1"))
                peer.sendall(f"AUTH app {cluster.login['password']}\r\n".encode())
                count += peer.recv(100) == b"+OK\r\n"
    return count


def run_ordinary_programs(cluster):
    with Admin(cluster.url(), timeout=120) as admin:
        admin.create_keyspace("ordered", partition="range", split_at=[*"123s", "w:p", "w:y", "{", "{3"])
        admin.wait_ready()
        cluster.run_programs(("seats", "token", *ON_TABLES), 2000, "ordered")
        admin.drop_keyspace("ordered")

        admin.create_keyspace("small", shards=10)
        admin.wait_ready()
        cluster.run_programs(("seats", "token", "counters", "cached_rows", *ON_TABLES), 20, "small")
        admin.drop_keyspace("small")

        cluster.run_programs(("counters", "tables", "redis_blocks", "cached_rows", *ON_TABLES), 40_000)
        with cluster.counted("returning node"):
            let_node_return(cluster)
        admin.compact()  # or the bytes that `verify` reads would depend on which nodes happen to have flushed
    cluster.start_counting()
    with cluster.counted("verify"):
        cluster.run("cluster verify")


def compare_ordinary_programs(directory, version):
    """Assert that the results are the same. Return the costs that have grown, each as its step and its name."""
    directory.mkdir()
    with compared_cluster(directory / "old", version, nodes=5, config=SMALL_CACHES) as old:
        run_ordinary_programs(old)
        old_clients = admitted_clients(old)
    with compared_cluster(directory / "new", nodes=5, config=SMALL_CACHES) as new:
        run_ordinary_programs(new)
        clients = admitted_clients(new)
    found = {(step, what) for step, what, *_ in differences(old, new)}
    assert [(step, what) for step, what in found if what not in MARGINS] == []
    assert [step for step, what in found if what == "copies"] == []  # even a rare full copy is a fault
    visits = new.seen["counters in small"]["events"]["w:visits"]
    assert len(visits) == compared_programs.CALLERS * compared_programs.ROUNDS
    assert clients >= old_clients > CONNECTIONS_MAX
    return found


@pytest.mark.parametrize("version", COMPARED)
def test_programs_see_the_same_and_cost_no_more(tmp_path, version):
    """A cost must have grown in three comparisons, since timing can triple it in either release.

    For example, a catch-up reads its segment from the start, and again if its connection breaks.
    """
    costs = compare_ordinary_programs(tmp_path / "first", version)
    for name in ("second", "third"):
        if costs:
            costs &= compare_ordinary_programs(tmp_path / name, version)
    assert costs == set()


def run_under_pressure(cluster, names, python=None):
    """Reads find the large values in files. Otherwise their cost would depend on when a flush happens to end."""
    cluster.run_programs([name for name in names if name not in LARGE_READS], 2000, python=python)
    with Admin(cluster.url(), timeout=120) as admin:
        admin.compact()
    cluster.run_programs([name for name in names if name in LARGE_READS], 2000, python=python)


def compare_under_pressure(old, directory, python=None, at_any_cost=()):
    """Return the differences. A costly step gets two more tries, since a starved process makes others resend."""

    def is_only_costly(name):
        step = f"{name} in default"
        return name not in at_any_cost and new.seen[step] == old.seen[step] and grown(old.costs[step], new.costs[step])

    names = MANY_CALLS + LARGE_VALUES
    with compared_cluster(directory, nodes=3, config=PATIENT) as new:
        for _ in range(3):
            run_under_pressure(new, names, python)
            found = differences(old, new, at_any_cost)
            if not (names := [*filter(is_only_costly, names)]):
                break
    return found


@pytest.mark.parametrize("version", COMPARED)
def test_old_and_new_clients_get_through_the_same_pressure(tmp_path, monkeypatch, version):
    monkeypatch.setenv("SHARDKV_NODE_MEMORY_BYTES", str(768 << 20))  # as the manual recommends
    with compared_cluster(tmp_path / "old", version, nodes=3, config=PATIENT) as old:
        run_under_pressure(old, MANY_CALLS + LARGE_VALUES)
    with_new_clients = compare_under_pressure(old, tmp_path / "new")

    # Old clients must also bear the waits and temporary files of a small router. That reads large replies again if it
    # had no room for them, and the old cluster had no such limit. So only the results of those steps compare.
    monkeypatch.setenv("SHARDKV_ROUTER_MEMORY_BYTES", str(256 << 20))
    with_old_clients = compare_under_pressure(old, tmp_path / "small", release(COMPARED[version]).python, LARGE_VALUES)
    assert (with_new_clients, with_old_clients) == ([], [])


def run_on_terminal(cluster, line):
    """Return the number of a command's questions, and its CPU time. It hangs at a question of another form."""

    def cpu_s():
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    script = f'cd "$1" && "$2" {line}; echo "exit code $?."'
    program = ["sh", "-c", script, "sh", cluster.directory, cluster.installation.shardkv]
    questions, before_s = 0, cpu_s()
    with terminal(home=cluster.directory, program=program) as screen:
        while (shown := screen.wait_for(r"\[y/N\]|exit code \d+\.", timeout_s=180)).endswith("]"):
            questions += 1
            screen.type("y\n")
    assert shown.endswith("exit code 0."), f"{line}: {shown}"
    return questions, cpu_s() - before_s


@pytest.mark.parametrize("version", COMPARED)
def test_commands_on_a_terminal_ask_no_new_question(tmp_path, version):
    def observe(name, version=None):
        with compared_cluster(tmp_path / name, version, nodes=3, config="") as cluster:
            return {line: run_on_terminal(cluster, line) for line in COMMANDS}

    old, new = observe("old", version), observe("new")
    assert old["keyspace drop loaded"][0] == 1
    for line, (questions, cpu_s) in new.items():
        old_questions, old_cpu_s = old[line]
        print(f"{line}; questions {old_questions} -> {questions}; CPU {old_cpu_s:.2f} -> {cpu_s:.2f} s")
        assert questions <= old_questions, line

"""`cluster up --web`, as Prometheus and an operator at a terminal see it."""

import itertools
import json
import re
import shutil
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode

import psutil
import pytest

from shardkv import Admin, ConditionFailed, WriteBatch
from shardkv.base import extras
from shardkv.cli.main import main
from shardkv.control.status.findings import CODES, WORST_FIRST
from shardkv.servers.web.exposition import DETAILS
from tests.worlds.cluster import frozen, shardkv
from tests.worlds.etcd_cluster import etcd_cluster
from tests.worlds.ports import free_port
from tests.worlds.waiting import until
from tests.worlds.web import (
    ODD_QUEUE_LABEL,
    ODD_QUEUE_SHOWN,
    Web,
    mostly_frozen,
    record_backup,
    record_followed,
    repeating,
    samples,
    shards_of,
    total,
    web_world,
)

ROOT = Path(__file__).parents[4]
CONFIGS = ROOT / "configs" / "monitoring"
needs_prometheus = pytest.mark.skipif(not shutil.which("promtool"), reason="prometheus is not installed")


def test_requests_rows_and_errors_are_counted_exactly(world):
    with world.client(direct=False, timeout=30) as db:
        for _ in range(7):
            db.incr("counter")
        db.delete_many([f"gone:{number}" for number in range(50)])
        with pytest.raises(ConditionFailed):
            db.put("counter", "0", if_absent=True)
    web = world.web
    for role in ("router", "node"):
        until(lambda role=role: web.total("errors_total", code="condition_failed", role=role) == 1)
        until(lambda role=role: web.total("request_duration_seconds_count", operation="incr", role=role) == 7)
        until(lambda role=role: web.total("rows_total", operation="delete", role=role) == 50)
    until(lambda: web.total("request_duration_seconds_count", operation="delete", role="router") == 1)
    until(lambda: web.total("sync_duration_seconds_count") >= 8)
    until(lambda: total(web.get("/metrics?local=1"), "up") == 5)


def test_commits_conflicts_and_snapshots_are_counted(world):
    batch, web = WriteBatch(), world.web
    batch.put_many([f"key:{number}" for number in range(9)], ["x"] * 9)
    with world.client(timeout=30) as db, db.snapshot():
        db.write(batch, atomic=True)
        with pytest.raises(ConditionFailed):
            db.write(batch, atomic=True, if_versions={"key:0": 0})
        for name in ("commits", "commits_across_shards", "conflicts"):
            until(lambda name=name: web.total(f"transaction_{name}_total") == 1)
        until(lambda: (web.total("open_snapshots"), web.total("transaction_oldest_lock_seconds")) == (3, 0))


def test_the_age_of_the_last_backup(world):
    record_backup(world, int((time.time() - 7200) * 1000))
    until(lambda: 7200 <= (world.web.total("last_backup_age_seconds") or 0) < 7300)


def test_the_lag_of_follow(world):
    record_followed(world, int((time.time() - 910) * 1000))
    until(lambda: 900 <= (world.web.total("backup_follow_lag_seconds") or 0) < 1000)


def test_the_name_of_a_queue_stays_text(world):
    until(lambda: world.web.total("queue_jobs", keyspace="default", queue=ODD_QUEUE_LABEL, state="ready") == 1)
    assert [row["name"] for row in world.web.overview()["queues"]["rows"]] == [ODD_QUEUE_SHOWN]


def test_it_only_reads_and_only_for_this_machine(world):
    web = world.web
    assert web.request("/", Host="localhost:9000")[0] == web.request("/", Host="[::1]:9000")[0] == 200
    assert web.request("/overview.json", Host="rebound.example")[0] == 400
    assert web.request("/overview.json", "POST")[0] == 405
    assert web.request("/../app.py")[0] == 404
    listening = [each.laddr for each in psutil.Process(world.pid("web")).net_connections() if each.status == "LISTEN"]
    assert listening == [("127.0.0.1", web.port)]


def test_without_the_flag_there_is_no_web_process(shared_cluster):
    until(lambda: "--web" in shared_cluster.output)
    assert "web" not in shared_cluster.records()


def test_a_start_that_cannot_work_says_what_to_do(world, capsys, monkeypatch):
    command = ["web", "--router", world.address, "--port", str(world.web.port)]
    assert main(command) == 3
    assert "Choose another port" in capsys.readouterr().err
    assert main([*command, "--bind", "0.0.0.0"]) == 2
    assert "--insecure" in capsys.readouterr().err
    monkeypatch.setitem(extras.EXTRAS, "web", ["not_installed"])
    assert main(command) == 2
    assert "[web]'`" in capsys.readouterr().err


def test_the_dashboard_uses_only_metrics_of_the_manual():
    listed = set(re.findall(r"`(\w+)`", (ROOT / "docs" / "metrics.md").read_text()))
    dashboard = (CONFIGS / "grafana-dashboard.json").read_text()
    used = set(re.findall(r"shardkv_(\w+?)(?:_bucket|_count)?\b", dashboard))
    assert len(used) > 20
    assert used - listed == set()


def test_the_manual_lists_exactly_the_metrics(world):
    listed = set(re.findall(r"^\| `(\w+)`", (ROOT / "docs" / "metrics.md").read_text(), re.M))
    assert listed >= set(DETAILS.values())
    record_followed(world, 1)
    record_backup(world, 1)
    until(lambda: world.web.total("last_backup_age_seconds") and world.web.total("queue_up"))
    only_with_a_size = {"keyspace_max_bytes", "keyspace_used_bytes", "evicted_keys_total"}  # see test_sizes.py
    only_with_tls = {"certificate_expiry_timestamp_seconds"}
    listed -= {"role", "standby_lag_seconds"}  # for these two lines, see ../standby/test_commands.py
    listed -= {
        "standby_lag_unknown",
        "standby_expired_early",
        "standby_paused",
        "other_writable_sites",
        "untold_sources",
    }
    scraped = set(re.findall(r"^# TYPE shardkv_(\w+)", world.web.get("/metrics"), re.M))
    assert listed == scraped | only_with_a_size | only_with_tls | {"machine_loss_survived"}


@needs_prometheus
def test_promtool_accepts_the_metrics_and_the_rules(world):
    subprocess.run(["promtool", "check", "metrics"], input=world.web.get("/metrics"), text=True, check=True)
    subprocess.run(["promtool", "check", "config", CONFIGS / "prometheus.yml"], check=True)


@needs_prometheus
def test_the_alert_for_certificates_fires_30_days_before(tmp_path):
    metric = "shardkv_certificate_expiry_timestamp_seconds"
    series = [{"series": f'{metric}{{process="{days}"}}', "values": str(days * 86400)} for days in (29, 31)]
    firing = {"expr": "count by (process) (ALERTS)", "exp_samples": [{"labels": '{process="29"}', "value": 1}]}
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(CONFIGS / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@needs_prometheus
def test_the_alert_for_machines_ignores_a_reboot_and_keyspaces_with_one_copy(tmp_path):
    cases = [("exposed", "replicated", "0x20"), ("reboot", "replicated", "1x10 0x10"), ("cache", "all", "0x20")]
    metric = "shardkv_machine_loss_survived"
    series = [{"series": f'{metric}{{job="{job}", keyspaces="{kind}"}}', "values": each} for job, kind, each in cases]
    firing = {
        "expr": 'count by (job) (ALERTS{alertstate="firing"})',
        "eval_time": "16m",
        "exp_samples": [{"labels": '{job="exposed"}', "value": 1}],
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(CONFIGS / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@needs_prometheus
def test_the_alerts_for_overload_and_memory_ignore_a_short_burst(tmp_path):
    series = [
        {"series": f'shardkv_{metric}{{process="{name}"}}', "values": values}
        for metric in ("overloaded", "short_of_memory")
        for name, values in (("lasting", "1x20"), ("burst", "0x14 1 0x5"))
    ]
    firing = {
        "expr": 'count by (process) (ALERTS{alertstate="firing"})',
        "eval_time": "16m",
        "exp_samples": [{"labels": '{process="lasting"}', "value": 2}],
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(CONFIGS / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@needs_prometheus
def test_each_kind_of_problem_has_an_alert_with_its_cause_and_step(tmp_path):
    states = {"outage": "Outage", "refusing writes": "WritesRefused", "degraded": "Degraded", "warning": "Warning"}
    labels = 'code="cause", step="act"'
    series = [
        {"series": name, "values": "1x40"}
        for each in [*states, "progress", "note"]
        for name in (
            f'shardkv_verdict{{job="{each}", state="{each}"}}',
            f'shardkv_finding{{job="{each}", severity="{each}", {labels}}}',
        )
    ]
    firing = {
        "expr": 'count by (alertname, job, code, step) (ALERTS{alertstate="firing"})',
        "eval_time": "31m",
        "exp_samples": [
            {"labels": f'{{alertname="Shardkv{name}", job="{state}", {labels}}}', "value": 1}
            for state, name in states.items()
        ],
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(CONFIGS / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@needs_prometheus
def test_the_alerts_for_queues_fire(tmp_path):
    values = {
        'oldest_wait_seconds{queue="late"}': 601,
        'oldest_wait_seconds{queue="fine"}': 599,
        'jobs{state="dead"}': 1,
        'jobs{queue="fine", state="dead"}': 0,
        'jobs{queue="fine", state="ready"}': 9,
        "survey_failed": 0,
        "survey_capped": 1,
    }
    series = [{"series": f"shardkv_queue_{name}", "values": f"{value}x20"} for name, value in values.items()]
    for name, counts in ("down", "20+1x20"), ("recovers", "90-3x20"), ("fine", "0x20"):
        series.append({"series": f'shardkv_queue_retrying_jobs{{queue="{name}"}}', "values": counts})
    expected = ['"ShardkvQueueBacklog", queue="late"', '"ShardkvDeadLetters"', '"ShardkvQueuesNotCounted"']
    expected.append('"ShardkvJobsFailing", queue="down"')
    firing = {
        "expr": 'count by (alertname, queue) (ALERTS{alertstate="firing"})',
        "eval_time": "16m",
        "exp_samples": [{"labels": f"{{alertname={labels}}}", "value": 1} for labels in expected],
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(CONFIGS / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@pytest.fixture
def prometheus(world, tmp_path):
    """The API of a Prometheus with the shipped configuration, at a faster pace."""
    config = (CONFIGS / "prometheus.yml").read_text().replace("7480", str(world.web.port)).replace("15s", "2s")
    (tmp_path / "prometheus.yml").write_text(config)
    shutil.copy(CONFIGS / "alerts.yml", tmp_path)
    (tmp_path / "shardkv-token").write_text("not checked for the cluster's own account")
    server = Web(free_port())
    options = [
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        f"--web.listen-address=127.0.0.1:{server.port}",
    ]

    def is_ready():
        with suppress(OSError):
            return server.request("/-/ready")[0] == 200

    with subprocess.Popen(["prometheus", "--log.level=error", *options], cwd=tmp_path) as process:
        try:
            until(is_ready)
            yield lambda path, **query: json.loads(server.get(f"/api/v1/{path}?{urlencode(query)}"))["data"]
        finally:
            process.kill()


FINDING_SELECTOR = re.compile(r"(?<=shardkv_finding)\{.*?\}")


@pytest.mark.long
@needs_prometheus
def test_prometheus_has_data_for_every_query_of_the_dashboard_and_the_alerts(world, prometheus):
    record_backup(world, 1), record_followed(world, 1)
    panels = json.loads((CONFIGS / "grafana-dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    for rule in prometheus("rules")["groups"][0]["rules"]:
        prometheus("query", query=rule["query"])
        # This cluster has no TLS and one machine, and is no standby.
        if not re.search("certificate|machine_loss|standby|shardkv_role|writable_sites|untold", rule["query"]):
            queries += re.sub(r" (>|<|==) ", r" \1 bool ", rule["query"]).split(" or ")  # a result even if all is well
    assert len(queries) > 40
    for query in queries:
        query = query.replace("$job", "shardkv").replace("$__rate_interval", "1m")
        # A finding has a series only while it holds, so check its selector here, and query those that the cluster has.
        for label, values in re.findall(r'(code|severity)(?:=|!~)"(.*?)"', "".join(FINDING_SELECTOR.findall(query))):
            known = CODES if label == "code" else WORST_FIRST
            assert all(any(re.fullmatch(value, each) for each in known) for value in values.split("|")), query
        query = FINDING_SELECTOR.sub("", query)
        until(lambda query=query: prometheus("query", query=query)["result"], what=query)
    until(lambda: prometheus("query", query='ALERTS{alertname="ShardkvBackupOld", alertstate="firing"}')["result"])


def test_a_node_that_is_mostly_frozen_is_found_in_one_command(world, capsys):
    def printed(*command):
        main(["cluster", *command, "--router", world.address])
        return capsys.readouterr().out

    def blamed(process, cause):
        found = [each for each in admin.slow_requests().requests if (each.process, each.nodes) == (process, ["node-2"])]
        return [each for each in found if each.operation == "put" and each.spent_s.get(cause, 0) > 0.25]

    shards, keys = shards_of(world, "node-2"), (f"private-key-{number}" for number in itertools.count())
    with (
        Admin(world.address) as admin,
        world.client(direct=False, timeout=30) as db,
        repeating(lambda stop: (db.put(next(keys), "private-value"), stop.wait(0.01))),
        mostly_frozen(world.pid("node-2")),
    ):
        until(lambda: blamed("node-2", "paused") and blamed("router-1", "node"))
        until(lambda: "Node node-2 is slow. Its process was paused" in printed("slow"))
        until(lambda: re.search(r"node-2 .* (\d{3} ms|\d s) +\S+ +slow.*Node node-2 is slow", printed("status"), re.S))
        until(lambda: world.web.total("node_slow", process="node-2"))
        for request in blamed("node-2", "paused") + blamed("router-1", "node"):
            assert request.keyspace == "default" and len(shards.intersection(request.shards)) == 1
    assert len(json.loads(printed("slow", "--json", "-n", "1"))["requests"]) == 1
    assert "private-value" not in printed("slow", "--json")
    assert "private" not in world.web.get("/overview.json") + world.logs()
    assert "node-2 slow_request" in world.logs()


def test_a_silent_process_is_down_and_has_no_other_series(world):
    unavailable = len(shards_of(world, "node-3"))
    with frozen(world, "node-3"):
        until(lambda: world.web.total("up", process="node-3") == 0)
        own = [each.name for each in samples(world.web.get("/metrics")) if each.labels.get("process") == "node-3"]
        assert own == ["shardkv_up"]
        until(lambda: world.web.total("shards", state="unavailable") == unavailable)
    until(lambda: world.web.total("up") == 5)


@pytest.mark.long
def test_processes_are_reported_while_the_metadata_is_down(world):
    until(lambda: world.web.total("up") == 5)
    with frozen(world, "meta"):
        until(lambda: world.web.total("metadata_up") == 0)
        assert (world.web.total("up"), world.web.total("shards")) == (4, None)
        assert len(world.web.overview()["shards"]) == 16
    until(lambda: world.web.total("metadata_up") == 1)


@pytest.mark.long
def test_started_by_hand_for_a_cluster_with_etcd_it_outlasts_its_router_and_a_metadata_process(tmp_path):
    with etcd_cluster(tmp_path) as cluster:
        cluster.start()
        command = shardkv("web", "--router", cluster.addresses[0], "--port", "0")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                web = Web(int(re.search(r"http://127.0.0.1:(\d+)", process.stdout.readline())[1]))
                until(lambda: total(web.get("/metrics?local=1"), "up", role="etcd"))
                until(lambda: web.total("up", role="meta") == 2)
                cluster.kill("router-1")
                cluster.kill("meta-1")
                until(lambda: [web.total("up", role=role) for role in ("router", "meta", "node")] == [0, 1, 2])
                until(lambda: web.total("metadata_up") == 1)
            finally:
                process.terminate()
    assert process.returncode == 0


@pytest.mark.long
def test_the_queues_of_a_frozen_node_are_unknown_and_the_others_are_counted(tmp_path):
    with web_world(tmp_path, "--nodes", "2", "--shards", "2") as world:
        with world.client(timeout=30) as db:
            for number in range(12):
                db.queue(f"queue-{number}").put("job")
        until(lambda: world.web.total("queue_up") == 12)
        with frozen(world, "node-2"):
            until(lambda: world.web.total("queue_survey_failed") == 1)
            text = world.web.get("/metrics")
    up = {each.labels["queue"]: each.value for each in samples(text) if each.name == "shardkv_queue_up"}
    assert len(up) == 12 and set(up.values()) == {0, 1}
    for name, is_up in up.items():
        assert total(text, "queue_jobs", queue=name) == (1 if is_up else None)


@pytest.mark.long
def test_a_taken_web_port_is_refused(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        command = shardkv("cluster", "up", "--port", "0", "--web-port", str(taken.getsockname()[1]))
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 3 and "another port with --web-port" in done.stderr


@pytest.mark.long
def test_the_launcher_restarts_adopts_and_stops_it(world):
    killed = world.pid("web")
    world.kill("web")
    until(lambda: world.pid("web") != killed and world.records()["web"]["state"] == "running")
    assert "Restarted web" in world.run("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))
    until(lambda: world.web.total("up") == 5)
    world.kill("launcher")
    world.start()
    until(lambda: re.search("Already running: .*web", world.output))
    assert world.stop() == 0
    with pytest.raises(ConnectionRefusedError):
        world.web.get("/")


@pytest.mark.long
def test_a_failover_is_counted_and_leaves_every_shard_available(tmp_path):
    with web_world(tmp_path, "--replicas", "3") as world:
        until(lambda: world.web.total("shards", state="healthy") == 16)
        primaries = len(shards_of(world, "node-1"))
        with frozen(world, "node-1"):
            until(lambda: world.web.total("failovers_total") >= primaries > 0)
            until(lambda: world.web.total("shards", state="under_replicated") == 16)
        until(lambda: world.web.total("shards", state="healthy") == 16)

"""How long `cluster up` waits for its processes."""

from itertools import count
from unittest.mock import MagicMock

import pytest

from shardkv.errors import LaunchError
from shardkv.launcher import start_deadline, up
from shardkv.launcher.readiness import HealthReport
from tests.worlds.commands import forked_command

NAMES = ["meta", "node-1", "router-1"]


def wait_for_processes(monkeypatch, ready_after_s, given=(), logs=None, on_check=lambda now_s: None):
    """Wait with a timeout of 30 s, on a clock that advances by a second with each check."""
    clock, plan, supervisor = MagicMock(), MagicMock(), MagicMock()
    clock.monotonic.return_value = 0
    plan.config.launcher.ready_timeout_ms = 30_000
    plan.config.given, plan.nodes = given, logs or [MagicMock()]
    plan.layout.log_of = lambda log: log
    supervisor.children = {name: MagicMock() for name in NAMES}
    supervisor.is_cluster = lambda names: len(names) == len(NAMES)

    def check_health(*_, **__):
        clock.monotonic.return_value += 1
        on_check(clock.monotonic())
        health = HealthReport()
        for name, seconds in zip(NAMES, ready_after_s, strict=True):
            (health.addresses if clock.monotonic() >= seconds else health.problems)[name] = "some text"
        return health

    monkeypatch.setattr(up, "check_health", check_health)
    monkeypatch.setattr(up, "time", clock)
    monkeypatch.setattr(start_deadline, "time", clock)
    for name in ("_must_stop", "restore_folder", "_routing_problems"):
        monkeypatch.setattr(up, name, lambda *_: None)
    return up._wait_until_ready(plan, supervisor, MagicMock(), 0, adopted=False)


def test_the_wait_starts_again_with_each_process_that_answers(monkeypatch):
    monkeypatch.setattr(start_deadline, "last_log_line", lambda log: "")
    assert not wait_for_processes(monkeypatch, [25, 50, 75]).problems
    with pytest.raises(LaunchError, match="not ready after 55 s"):
        wait_for_processes(monkeypatch, [25, 60, 60])


def test_a_node_that_is_opening_its_store_is_awaited_unless_a_timeout_is_set(monkeypatch):
    lines = (f"INFO node-1 store_opening tables={tables}" for tables in count())
    monkeypatch.setattr(start_deadline, "last_log_line", lambda log: next(lines))
    assert not wait_for_processes(monkeypatch, [1, 100, 1]).problems
    with pytest.raises(LaunchError, match="not ready after 31 s"):
        wait_for_processes(monkeypatch, [1, 100, 1], given={"launcher.ready_timeout_ms"})


@pytest.mark.parametrize("given", [(), {"launcher.ready_timeout_ms"}])
def test_nodes_that_keep_registering_are_awaited_unless_a_timeout_is_set(monkeypatch, tmp_path, given):
    logs = {at_s: tmp_path / f"node-{at_s}.log" for at_s in (25, 50, 75)}
    for log in logs.values():
        log.write_text("INFO node node_registered incarnation=1\n")

    def register_in_a_crash_loop(now_s):
        for at_s, log in logs.items():
            if now_s >= at_s:
                with log.open("a") as file:
                    file.write(f"INFO node node_registered incarnation={now_s}\nINFO node primary_started\n")

    with pytest.raises(LaunchError, match=f"not ready after {30 if given else 105} s"):
        wait_for_processes(monkeypatch, [200, 200, 200], given, logs.values(), register_in_a_crash_loop)


def test_timeout_limits_the_wait_and_the_error_names_it(tmp_path):
    data = ["--data-dir", str(tmp_path)]
    try:
        code, output = forked_command("cluster", "up", "--detach", "--nodes=1", "--port=0", "--timeout=0", *data)
    finally:
        forked_command("cluster", "down", *data)
    assert code == 3 and "is not ready after" in output and "--timeout" in output, output

"""The wait for a start continues while a node opens a large store, but not through a loop of crashes."""

from types import SimpleNamespace

from shardkv.launcher import start_deadline
from shardkv.launcher.start_deadline import StartDeadline


def test_only_new_progress_extends_the_wait(tmp_path, monkeypatch):
    log, clock = tmp_path / "node-1.log", SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(start_deadline, "time", clock)
    deadline, fixed = StartDeadline(30, [log]), StartDeadline(30)

    def has_passed(now_s: int, message: str) -> bool:
        clock.monotonic = lambda: now_s
        log.write_text(f"{now_s} INFO node-1 {message}\n")
        return deadline.has_passed()

    assert not has_passed(25, "store_opening tables=500 of=32000")
    assert not has_passed(50, "store_opening tables=1000 of=32000")
    assert fixed.has_passed()
    assert not has_passed(75, "Error: out of memory")
    assert has_passed(85, "store_opening tables=500 of=32000")


def test_a_node_logs_its_registration_as_the_launcher_expects(shared_cluster):
    assert start_deadline.REGISTERED_EVENT in (shared_cluster.data_dir / "logs" / "node-1.log").read_bytes()

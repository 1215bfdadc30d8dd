"""The start of a change of the secret, without a machine. `rare_days.py` has the whole change."""

from unittest.mock import MagicMock, Mock

import pytest

from shardkv.errors import UnavailableError
from shardkv.host import renewal
from tests.deployment.host_records import HOST

SILENT = {"node-1": ["old"], "node-3": []}
ANSWERING = {"node-1": ["old"], "node-3": ["old"]}


def start_change(monkeypatch, machine, *statuses, own=(b"old",)):
    admin = MagicMock()
    admin().__enter__().status.side_effect = [Mock(secret_ids=ids) for ids in statuses]
    monkeypatch.setattr(renewal, "Admin", admin)
    monkeypatch.setattr(renewal, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(renewal, "read_secrets", lambda _: own)
    for name in ("_join_of", "replace", "record_text", "_wait_for_new"):
        monkeypatch.setattr(renewal, name, Mock())
    renewal.new_secret(machine, HOST, Mock())


def test_a_status_from_before_a_restart_does_not_refuse_a_new_secret(monkeypatch):
    machine = Mock()
    start_change(monkeypatch, machine, SILENT, ANSWERING)
    assert machine.write.call_args_list[0].args[0] == renewal.SECRET_FILE


def test_a_process_that_stays_silent_does(monkeypatch):
    monkeypatch.setattr(renewal, "STATUS_WAIT_S", 0)
    machine = Mock()
    with pytest.raises(UnavailableError, match="answer: node-3"):
        start_change(monkeypatch, machine, SILENT)
    assert not machine.write.called


def test_an_unfinished_change_keeps_its_secret_and_says_how_to_get_another(monkeypatch):
    machine = Mock()
    start_change(monkeypatch, machine, own=(b"old", b"leaked"))
    assert machine.write.call_args_list[0].args[1].split() == [b"old".hex(), b"leaked".hex()]
    assert "No new secret was created" in machine.report.call_args.args[0]

"""Commands that start with a closed standard stream, as after `>&-`."""

import subprocess
import sys

import pytest

from shardkv.cli.main import main
from tests.cases import long_only


@pytest.mark.parametrize("command", ["import -", "put k -", "shell"])
def test_reading_a_closed_input_is_an_error(command, router, capfd, monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    assert main(command.split()) == 2
    assert "Standard input is closed" in capfd.readouterr().err


@pytest.mark.parametrize("command", ["get k", "count", "scan", "export -"])
def test_a_result_for_a_closed_output_is_an_error(command, router, run, monkeypatch):
    run("put", "k", "v")
    monkeypatch.setattr(sys, "stdout", None)
    done = run(*command.split())
    assert done.code == 2 and "Standard output is closed" in done.err


@pytest.mark.parametrize("closed", [*long_only(">&-"), "<&- >&- 2>&-"])
def test_lock_needs_no_streams(closed, router):
    script = f'exec "$0" -m shardkv lock job sh -c "exit 7" {closed}'
    done = subprocess.run(["sh", "-c", script, sys.executable], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (7, b"")

"""The tests of transports and clients once more, over TLS."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SUITES = {"transport": ["transport"], "client": [f"client/test_{name}.py" for name in ("aio", "sync", "both_clients")]}
SELECTED = "not test_batches and not two_system_calls and not version_is_that and not before_the_kernel_takes"
"""The others replace the transport or the socket below a connection, or make none."""


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("suite", SUITES)
def test_the_suite_passes_over_tls(suite):
    command = [sys.executable, "-m", "pytest", "-p", "tests.security.over_tls", "-m", "not long", "-k", SELECTED]
    command += [f"tests/shardkv/{path}" for path in SUITES[suite]]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    assert int(re.search(r"(\d+) tests used TLS over TCP", done.stdout)[1]) > 50

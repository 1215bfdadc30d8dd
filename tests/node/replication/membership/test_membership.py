"""No scope has a finding, and the removal of each fix causes one. CI runs all of these."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.replication.membership.scopes import FIXES, SCOPES

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def explore(*arguments):
    command = [sys.executable, "-m", "tests.node.replication.membership", *arguments]
    return subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("scope", SCOPES)
def test_no_order_of_faults_loses_a_write(scope):
    result = explore(scope)
    assert result.returncode == 0, result.stdout + result.stderr
    assert int(result.stdout.split()[0]) > 5000, "the model has stopped early"


@pytest.mark.parametrize("fix", FIXES)
def test_the_removal_of_a_fix_is_noticed(fix):
    scope, finding, *_ = FIXES[fix]
    result = explore(scope, "--without", fix)
    assert finding in result.stdout.splitlines(), result.stdout + result.stderr

"""The model of a large node, with fewer rows: its pages read one block of each run, and fit into a small node."""

import json
import subprocess
import sys

import pytest

from tests.worlds.documents import ROOT

RUNS = 119 * 5


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_small_run_counts_the_blocks_of_a_page_and_the_memory_of_many():
    command = [sys.executable, "-m", "tests.bench.large_node", "--rows", "400000", "--json"]
    command += ["--only", "page of 20, first", "without rows", "beside"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    reads = {line["read"]: line for line in map(json.loads, done.stdout.splitlines())}
    assert 0.5 * RUNS < reads["page of 20, first ones"]["blocks"] <= 1.05 * RUNS
    assert reads["prefix without rows"]["blocks"] <= 1.05 * RUNS
    assert reads["get beside 100 scans"]["peak_mib"] < 160  # the rest is for its workers, and for writes

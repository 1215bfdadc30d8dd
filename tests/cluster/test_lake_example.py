"""examples/lake and its benchmark: a bulk load, a drop and an export on Dask's workers, with TLS and a user."""

import json
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.worlds.cluster import shardkv
from tests.worlds.documents import ROOT, blocks
from tests.worlds.ports import free_port

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not all(map(find_spec, ["distributed", "duckdb", "pyarrow"])), reason="needs Dask and DuckDB"),
]


def output_of(command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_example_runs_as_its_readme_says(tmp_path):
    readme = (ROOT / "examples/lake/README.md").read_text()
    shutil.copy(ROOT / "examples/lake/lake.py", tmp_path)
    script = blocks(readme, "sh").replace("--detach", f"--detach --port {free_port()} --timeout 120")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    try:
        assert blocks(readme, "text").strip() in output_of(["sh", "-ec", script], cwd=tmp_path, env=environment)
    finally:
        output_of(shardkv("cluster", "down"), cwd=tmp_path)


def test_the_export_of_the_benchmark_survives_a_worker_and_a_node(tmp_path):
    options = ["--gigabytes", "0.0552", "--partition", "hash", "--json", "--directory", tmp_path]
    lines = output_of([sys.executable, "-m", "tests.bench.lake", *options], cwd=ROOT).splitlines()
    assert json.loads(lines[0])["parquet_gb"] == pytest.approx(0.0552, rel=0.03)
    assert json.loads(lines[-1])["expected_rows_found"] == 60_000

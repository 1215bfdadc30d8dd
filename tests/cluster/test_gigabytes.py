"""The benchmark of a large cluster runs, and its checks and its guard of the disk work."""

import json
import os
import shutil
import subprocess
import sys
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv import OutcomeUnknown
from tests.bench.gigabytes_callers import CheckingWriter
from tests.bench.gigabytes_cluster import run_each
from tests.bench.gigabytes_meter import GB, StepMeter
from tests.bench.gigabytes_rows import SHAPE, KeyTally, WrongAnswer, check, keys_of, values_of


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_small_run_has_every_step_and_leaves_nothing(tmp_path):
    if shutil.disk_usage(tmp_path).free < 13 * GB:
        pytest.skip("the benchmark needs 13 GB of free disk space")
    options = ["--gigabytes", "0.01", "--stores", "shardkv", "--directory", str(tmp_path), "--json"]
    options += ["--row-bytes", "1000", "--random-bytes", "400", "--convert"]
    command = [sys.executable, "-m", "tests.bench.gigabytes", *options]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    steps = {line["step"]: line for line in map(json.loads, done.stdout.splitlines())}
    assert steps["load"]["cpu_s_per_gb"] > 0
    assert steps["gets beside batches"]["longest_per_batch_ms"] > 0
    assert steps["add a node"]["moved_shards"] == 8
    assert steps["kill a node"]["recovery_s"] > 0
    assert steps["read everything"]["rows"] == steps["read it again"]["rows"] == 10_000
    assert steps["pages"]["node_cpu_ms_per_page"] > 0 and steps["pages by range"]["p50_ms"] > 0
    assert steps["change the kind"]["cpu_s_per_gb"] > 0
    assert not list(tmp_path.iterdir())


def test_a_wrong_value_and_a_wrong_set_of_keys_are_found():
    keys = keys_of(range(3))
    first, second, third = values_of(keys)
    check(keys, [first, second, third])
    for wrong in None, first:
        with pytest.raises(WrongAnswer, match=keys[1].hex()):
            check(keys, [first, wrong, third])

    written, found = KeyTally(), KeyTally()
    written.add(keys)
    found.add(keys_of([0, 1, 7]))
    with pytest.raises(WrongAnswer):
        found.require_same(written)


def test_a_tally_of_a_share_counts_only_its_keys():
    keys, tally = keys_of(range(1000)), KeyTally(1 / 4)
    tally.add(keys)
    assert tally.stop == b"\x40\0\0\0" and tally.count == sum(key[0] < 0x40 for key in keys)


def test_only_a_wrong_answer_ends_the_steps(capsys):
    def fail(error):
        raise error

    done = []
    assert run_each(lambda: fail(OutcomeUnknown("The answer is lost.")), lambda: done.append(1)) == 1
    with pytest.raises(WrongAnswer):
        run_each(lambda: fail(WrongAnswer()), lambda: done.append(2))
    assert done == [1] and "The answer is lost." in capsys.readouterr().err


def test_rows_compress_as_their_shape_says(monkeypatch):
    monkeypatch.setattr(SHAPE, "row_bytes", 1000)
    monkeypatch.setattr(SHAPE, "random_bytes", 400)
    values = b"".join(values_of(keys_of(range(100))))
    assert len(values) == 98_400 and 40_000 < len(zlib.compress(values)) < 44_000


def test_the_writer_accepts_a_failed_put_but_no_lost_one():
    def fail(key, value):
        raise OutcomeUnknown("The answer is lost.")

    rows = {}
    db = SimpleNamespace(get=rows.get, put=fail, get_many=lambda keys: {key: rows.get(key) for key in keys})
    writer = CheckingWriter("", int)
    with pytest.raises(OutcomeUnknown):
        writer.act(db)
    assert writer.calls.take()[1] == 1
    db.put = rows.__setitem__
    writer.act(db)
    writer.finish(db)
    rows.clear()
    with pytest.raises(WrongAnswer):
        writer.finish(db)


def test_it_stops_before_ten_gigabytes_are_left(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=11 * GB))
    with pytest.raises(SystemExit, match=r"11\.0 GB free"):
        StepMeter("shardkv", os.getpid(), tmp_path, as_json=True).tick()

"""The guide to ordered data and the example of events do what they show."""

import doctest
import runpy
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta, timezone

import pytest

from tests.worlds.cluster import shardkv
from tests.worlds.documents import ROOT, blocks, console_steps, matches
from tests.worlds.waiting import until

GUIDE = (ROOT / "docs" / "ordered-data.md").read_text(encoding="utf-8")
EXAMPLE = ROOT / "examples" / "events" / "events.py"


@pytest.fixture
def cluster(shared_cluster, monkeypatch):
    monkeypatch.setenv("SHARDKV_ROUTER", shared_cluster.address)
    return shared_cluster


def test_the_small_form_of_the_example(cluster):
    keyspace = cluster.new_keyspace("range", shards=1)
    command = [sys.executable, str(EXAMPLE), "--megabytes", "2", "--keyspace", keyspace]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    shown = "Loaded 4,000 of 4,000 events. Served the latest 50: ... Served between two times: ... Keeping 4,000 ..."
    assert matches(shown, printed), printed
    with cluster.client(keyspace=keyspace) as db:
        assert sum(len(key) + len(value) for key, value in db.scan()) == pytest.approx(2e6, rel=0.05)


def test_the_example_finds_events_by_time_and_keeps_a_week(cluster):
    example = runpy.run_path(str(EXAMPLE))
    store, latest, between = example["store"], example["latest"], example["between"]
    now, week, hour = datetime.now(UTC), timedelta(days=7), timedelta(hours=1)
    events = list(example["made_up_events"](now.replace(microsecond=0) - 100 * hour, hour, 100))
    with cluster.client(keyspace=cluster.new_keyspace("range", shards=1), codec="json") as db:
        store(db, events)
        assert latest(db) == events[:-51:-1]
        start = datetime.fromisoformat(events[10]["at"]).astimezone(timezone(5 * hour))
        assert between(db, start, start + 3 * hour) == events[10:13]
        assert db.ttl(example["key_of"](events[0])) == pytest.approx((week - 100 * hour).total_seconds(), abs=120)
        ages = week + hour, week - timedelta(seconds=0.2)
        store(db, [{"id": "late", "at": (datetime.now(UTC) - age).isoformat()} for age in ages])
        until(lambda: db.count() == len(events))


def test_the_guide_is_true(cluster, tmp_path):
    (tmp_path / "events.jsonl").write_text(blocks(GUIDE, "json"))
    before, _, after = GUIDE.partition("## Drop old ranges")

    def type_in(text):
        steps = list(console_steps(text))
        assert steps
        for command, shown in steps:
            words = shardkv(*shlex.split(command)[1:])
            done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            assert matches(shown, done.stderr + done.stdout), done.stderr + done.stdout

    def run_python(text):
        exec(blocks(text, "python"), names)
        session = doctest.DocTestParser().get_doctest(blocks(text, "pycon"), names, "ordered-data.md", None, 0)
        failed, tried = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS).run(session, clear_globs=False)
        assert tried and not failed

    names = {}
    type_in(before)
    try:
        run_python(before)
        type_in(after)
        run_python(after)
    finally:
        if "db" in names:
            names["db"].close()
        cluster.run("keyspace", "drop", "events", "--yes")

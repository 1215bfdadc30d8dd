"""The survey of the queues: its figures, its limits, and who sees which name."""

import asyncio
import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from shardkv.errors import AuthError, ShardUnavailable
from shardkv.queues.aio.store import wall_us
from shardkv.queues.format import QueueKeys
from shardkv.servers.web import queue_survey
from shardkv.servers.web.collector import ClusterSample, ProcessState
from shardkv.servers.web.exposition import exposition
from shardkv.servers.web.overview import overview
from shardkv.servers.web.queue_figures import Figure, QueueFigures, QueueRow, QueueSample, as_seen_with
from shardkv.servers.web.queue_survey import QueueSurvey, QueueSurveyor
from shardkv.topology.users import Grant
from shardkv.transport.security.access import Rights
from shardkv_node.engine import Engine
from tests.worlds.web import total


class Scan:
    missing = ()

    def __init__(self, keys):
        self._keys = keys

    async def __aiter__(self):
        for key in self._keys:
            yield key


class Keyspaces:
    """Keyspaces that all have the keys of one engine. Counts the scans, and the keys that they return."""

    def __init__(self, engine):
        self.engine = engine
        self.error = None
        self.scans = 0
        self.keys = 0

    def survey(self, keyspaces=("default",), known=()):
        return asyncio.run(QueueSurvey(self._connect, known).run(keyspaces))

    def _connect(self, keyspace):
        return nullcontext(SimpleNamespace(keyspace=keyspace, scan=self._scan))

    def _scan(self, *bounds, on_shard_error="fail", **options):
        if self.error:
            raise self.error
        keys = list(self.engine.scan(*bounds, **options))
        self.scans += 1
        self.keys += len(keys)
        return Scan(keys)


@pytest.fixture
def cluster(tmp_path):
    with Engine.open(tmp_path / "store") as engine:
        yield Keyspaces(engine)


def put_waiting(engine, *, rank, waited_s):
    key = b"%s%02x:%014x:%024x" % (QueueKeys("mail").ready, rank, wall_us() - waited_s * 10**6, rank)
    engine.put(key, b"")


def scrape(sample, now_ms=0):
    return exposition(ClusterSample(now_ms, [], None, []), None, sample).decode()


def test_retries_are_counted_without_other_delayed_jobs_and_an_ended_lease_is_a_wait(cluster):
    queue = cluster.engine.queue("mail", backoff=3000)
    queue.put_many(range(3)), queue.put("later", delay=3000)
    for job in queue.take_many(3)[:2]:
        job.fail("The mail server is down.")
    assert cluster.survey().rows[0].figures.oldest_wait == Figure(0)
    cluster.engine.delete_range(prefix=QueueKeys("mail").leases)
    sample = cluster.survey()
    assert sample.rows[0].figures.oldest_wait.value > 0
    assert 'shardkv_queue_retrying_jobs{keyspace="default",queue="mail"} 2' in scrape(sample)
    assert total(scrape(sample), "queue_delayed_jobs") == 3


def test_the_figures_are_those_of_counts(cluster):
    mail = cluster.engine.queue("mail", max_attempts=1)
    mail.put_many(range(9))
    mail.put("later", delay=3600)
    mail.take().fail("no")
    jobs = mail.take_many(3)
    cluster.engine.delete(next(iter(cluster.engine.scan(prefix=QueueKeys("mail").leases, keys_only=True))))
    put_waiting(cluster.engine, rank=7, waited_s=900)
    text = scrape(cluster.survey())
    found = [total(text, "queue_jobs", queue="mail", state=state) for state in ("ready", "running", "dead")]
    counts = mail.counts()
    assert found == [counts.ready, counts.running, counts.dead] == [7, len(jobs) - 1, 1]
    assert 900 <= total(text, "queue_oldest_wait_seconds") <= counts.oldest_wait
    assert [total(text, f"queue_{name}") for name in ("capped", "survey_capped", "survey_failed")] == [0, 0, 0]


@pytest.mark.parametrize(("limit", "value"), [("COUNT_MAX", 5), ("COUNT_OF_ALL_QUEUES_MAX", 10)])
def test_counting_stops_at_the_cap_and_still_finds_the_oldest_job(cluster, monkeypatch, limit, value):
    monkeypatch.setattr(queue_survey, limit, value)
    cluster.engine.queue("mail").put_many(range(100), priority=9)
    cluster.engine.queue("small").put_many(range(5))
    put_waiting(cluster.engine, rank=255, waited_s=900)
    sample = cluster.survey()
    mail, small = (row.figures for row in sample.rows)
    assert (mail.ready, small.ready) == (Figure(5, is_capped=True), Figure(5))
    assert mail.oldest_wait.value >= 900 and not mail.oldest_wait.is_capped
    assert cluster.keys < 20
    assert total(scrape(sample), "queue_capped") == 1


def test_many_priorities_cost_few_scans(cluster, monkeypatch):
    monkeypatch.setattr(queue_survey, "COUNT_MAX", 2)
    for rank in range(30):
        put_waiting(cluster.engine, rank=rank, waited_s=rank)
    assert cluster.survey().rows[0].figures.oldest_wait.is_capped
    assert cluster.scans < 15


@pytest.mark.parametrize(
    ("limit", "value", "rows", "is_capped"),
    [("QUEUES_MAX", 6, 6, 0), ("QUEUES_MAX", 4, 4, 1), ("KEYSPACES_MAX", 1, 3, 1), ("SEARCH_SCANS_MAX", 2, 2, 1)],
)
def test_the_search_stops_at_its_limits_and_says_so(cluster, monkeypatch, limit, value, rows, is_capped):
    monkeypatch.setattr(queue_survey, limit, value)
    for name in "abc":
        cluster.engine.queue(name).put("job")
    sample = cluster.survey(["another", "default"])
    assert (len(sample.rows), sample.rows[0].keyspace) == (rows, "default")
    assert total(scrape(sample), "queue_survey_capped") == is_capped


@pytest.mark.parametrize(("kind", "advice"), [(ShardUnavailable, "cluster status"), (AuthError, "--secret-file")])
def test_a_queue_that_cannot_be_read_is_unknown(cluster, kind, advice):
    cluster.engine.queue("mail").put("job")
    known = cluster.survey().rows
    cluster.error = kind("queue:{mail}:")
    sample = cluster.survey(known=known)
    text = scrape(sample)
    assert [total(text, f"queue_{name}") for name in ("up", "jobs", "survey_failed")] == [0, None, 1]
    assert advice in sample.problem and "mail" not in sample.problem


def test_queues_that_the_viewer_may_not_read_are_added_up():
    def row(keyspace, name, number):
        return QueueRow(keyspace, name, QueueFigures(*[Figure(number)] * 4))

    rows = [row("a", "mail", 1), row("a", "pay", 2), row("a", "tax", 3), row("b", "mail", 4), QueueRow("b", "x", None)]
    rights = Rights("ann", [Grant(right="read", keyspace="a", prefix=b"queue:{mail}:")])
    assert as_seen_with(rights, QueueSample(0, rows)).rows == [
        rows[0],
        QueueRow("a", "", QueueFigures(Figure(5), Figure(5), Figure(5), oldest_wait=Figure(3))),
        QueueRow("b", "", None),
    ]


@pytest.mark.parametrize(("age_s", "is_stale"), [(59, False), (61, True)])
def test_old_figures_say_so(age_s, is_stale):
    sample = QueueSample(0, [])
    assert total(scrape(sample, age_s * 1000), "queue_survey_age_seconds") == age_s
    assert json.loads(overview(ClusterSample(age_s * 1000, [], None, []), sample))["queues"]["is_stale"] == is_stale


def test_viewers_share_one_survey_and_never_wait_for_it(monkeypatch):
    started = []
    may_end = asyncio.Event()
    result = QueueSample(0, [])
    seen = ClusterSample(0, [ProcessState("router", "router-1", "a:1", up=True)], SimpleNamespace(keyspaces=[]), [])

    async def run(survey, keyspaces):
        started.append(survey)
        await may_end.wait()
        return result

    async def view():
        surveyor = QueueSurveyor(None)
        for expected in (None, result):
            for _ in range(3):
                await asyncio.sleep(0)
                assert surveyor.latest(seen) is expected
            may_end.set()
        await surveyor.close()

    monkeypatch.setattr(QueueSurvey, "run", run)
    asyncio.run(view())
    assert len(started) == 1

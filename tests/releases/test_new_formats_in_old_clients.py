"""Clients of 0.8.0 use the jobs of format 4, and tables whose definitions have exact forms."""

import json

import pytest

from shardkv.queues.format import decode_job
from tests.worlds.releases import NINTH, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CONNECT = "import sys, shardkv\ndb = shardkv.Client(sys.argv[1], keyspace=sys.argv[2], timeout=60)\n"

OLD_WORKER = """
import json, threading

def handle(job):
    name = job.payload[:20]
    if name == "dead" or (name == "retried" and job.attempt == 1):
        raise KeyError(name)
    done.append(name)

def stop_when_idle():
    while (counts := queue.counts()).ready + counts.delayed + counts.running:
        stop.wait(0.05)
    stop.set()

queue, done, stop = db.queue("mail", backoff=0.01, max_attempts=2), [], threading.Event()
assert queue.find(sys.argv[3]).payload == "cancelled" and queue.cancel(sys.argv[3])
assert queue.put("again", unique="a") == sys.argv[4]
assert queue.put("again", unique="b", unique_while="waiting") == sys.argv[5]
threading.Thread(target=stop_when_idle, daemon=True).start()
queue.work(handle, stop=stop)
print(json.dumps([sorted(done), [letter.payload for letter in queue.dead_letters()]]))
"""


def test_workers_of_0_8_0_run_the_jobs_of_a_client_with_tracing(shared_cluster, monkeypatch):
    provider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)  # it can be set only once
    keyspace = shared_cluster.new_keyspace(shards=1)
    with shared_cluster.client(keyspace=keyspace, timeout=60, tracing=True) as db:
        queue = db.queue("mail")
        queue.put_many(["plain", "retried", "dead", "large" * 20_000])
        queue.put("delayed", delay=0.1)
        db.transact(lambda tx: tx.queue("mail").put("in a transaction"))
        ids = [
            queue.put("cancelled", delay=3600),
            queue.put("unique", unique="a"),
            queue.put("waiting", unique="b", unique_while="waiting"),
        ]
        rows = db.scan(prefix="queue:{mail}:wait:")
        assert [bool(decode_job(*row, 1).header.trace) for row in rows] == [True] * 9

        printed = release(NINTH).run(CONNECT + OLD_WORKER, shared_cluster.address, keyspace, *ids)
        done = ["delayed", "in a transaction", "large" * 4, "plain", "retried", "unique", "waiting"]
        assert json.loads(printed) == [done, ["dead"]]
        assert [letter.payload for letter in queue.dead_letters()] == ["dead"]


RECORDS = {
    "dataclass": "from dataclasses import dataclass as record\nBase = object",
    "pydantic": "from pydantic import BaseModel as Base\nrecord = lambda kind: kind",
}
UPLOADS = """
from datetime import date, timedelta
from shardkv import Table

@record
class Part(Base):
    data: bytes
    day: date

@record
class Upload(Base):
    id: int
    name: str
    data: bytes
    took: timedelta
    sizes: dict[int, list[float]]
    parts: list[Part]

def upload(id):
    parts = [Part(data=b"part", day=date(2027, 1, 31))]
    return Upload(id=id, name=f"n{id}", data=b"tea", took=timedelta(seconds=id), sizes={id: [0.5]}, parts=parts)

uploads = db.table(Table("uploads", Upload, key="id", unique={"name": "name"}, indexes={"by_id": "id"}))
"""
OLD_WRITER = """
uploads.put(upload(2))
assert list(uploads.index("name").scan()) == [upload(1), upload(2)] and uploads.verify().ok
"""


@pytest.mark.parametrize("kind", RECORDS)
def test_a_client_of_0_8_0_uses_a_table_with_exact_forms(shared_cluster, kind):
    def run_old(code):
        release(NINTH).run(CONNECT + RECORDS[kind] + UPLOADS + code, shared_cluster.address, keyspace)

    def put_with_new_client(number):
        with shared_cluster.client(keyspace=keyspace, timeout=60) as db:
            exec(RECORDS[kind] + UPLOADS, names := {"db": db, "__name__": __name__})
            uploads, upload = names["uploads"], names["upload"]
            uploads.put(upload(number))
            assert list(uploads.index("name").scan()) == [upload(each + 1) for each in range(number)]
            assert uploads.verify().ok

    def exact_forms():
        return json.loads(db.get("uploads:!definition"))["history"].get("exact_forms")

    pytest.importorskip("pydantic")
    keyspace = shared_cluster.new_keyspace(shards=2)
    with shared_cluster.client(keyspace=keyspace, timeout=60) as db:
        put_with_new_client(1)
        created, forms = db.get("uploads:!definition", with_version=True), exact_forms()
        assert {"name", "data", "sizes", "parts"} <= forms.keys()
        run_old(OLD_WRITER)
        assert db.get("uploads:!definition", with_version=True) == created, "the releases would keep rewriting it"

        run_old("uploads.drop_index('by_id', wait=0)")
        assert exact_forms() is None
        put_with_new_client(3)
        assert exact_forms() == forms
